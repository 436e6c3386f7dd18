/* Draws the address for clients, the traffic of each group, that of the last hour and of each key, and the failed requests. */
const NARROW_SCREEN = matchMedia("(max-width: 50rem)");  // as in page.css
const HOUR_S = 3600;
const STEP_S = 30;
const SPIKE_FACTOR = 4;
const MAX_LISTED_ENDPOINTS = 4;
const formatRate = (rate) => String(rate >= 100 ? Math.round(rate) : Number(rate.toPrecision(rate >= 1 ? 3 : 2)));
const formatLatency = (seconds) => (seconds < 1 ? Math.round(seconds * 1000) + " ms" : seconds.toFixed(1) + " s");
const TRAFFIC_COLUMNS = {
  requests_per_s: ["requests/s", formatRate], tokens_per_s: ["tokens/s", formatRate], errors_per_s: ["errors/s", formatRate],
  running: ["running", String], waiting: ["waiting", String], first_token_s: ["TTFT", formatLatency],
  per_token_s: ["TPOT", formatLatency], kv_cache_usage: ["KV cache", formatPercent],
};
const RATE_PLOTS = Object.fromEntries(["requests_per_s", "tokens_per_s", "errors_per_s"].map((key) => [key, TRAFFIC_COLUMNS[key]]));
const LATENCY_PLOTS = {
  first_token_s: ["median TTFT of clients", formatLatency], per_token_s: ["mean TPOT of clients", formatLatency],
  duration_s: ["mean request duration", formatLatency],
};
const FAILURE_COLUMNS = ["arrival", "status", "outcome", "request ID", "key", "API", "model", "relay", "last attempt", "duration"];
const GAP_TEXTS = new Map([
  ["crash", "a process of the relay died; {0} requests were lost, and their tokens are unknown"],
  ["reboot", "the machine stopped; {0} requests were lost, and its last records and tokens are missing"],
  ["disk", "the access log lacks {0} requests; the usage is complete"],
]);
const MAX_LISTED_KEYS = 8;
const MAX_LISTED_KEYS_ON_PHONE = 3;
const KEY_COLUMNS = {
  open_requests: "open requests", waiting_requests: "of them waiting", open_completion_tokens: "output tokens so far",
  requests: "requests in 1 h", prompt_tokens: "prompt tokens in 1 h", completion_tokens: "output tokens in 1 h",
};
const FAILURE_OUTCOMES = new Map([["lost", ["request lost", "bad"]], ["refused", ["refused by the relay", "warn"]],
  ["rejected", ["rejected by the rank", "warn"]]]);

const placeInHour = (ageS) => Math.max(0, 100 - ageS / HOUR_S * 100);

function drawIncidentMark({name, state, began_at: beganAt, duration_s: seconds}, now) {
  const ageS = (now - new Date(beganAt)) / 1000;
  const end = placeInHour(state === "open" ? 0 : ageS - seconds);
  const width = Math.max(0.5, end - placeInHour(ageS));
  return end > 0 && h("rect", {x: (end - width).toFixed(2), width: width.toFixed(2), y: 0, height: 40}, h("title", {}, name));
}

/* The top of a plot's axis. A rare spike is cut off, so that it does not flatten the rest of the hour. */
function chooseTop(values) {
  const positive = values.filter((value) => value > 0).sort((a, b) => a - b);
  return positive.length ? Math.min(positive.at(-1), SPIKE_FACTOR * positive[Math.floor(0.9 * (positive.length - 1))]) : 0;
}

function drawStepTip(step, value, format, now) {
  const time = formatTime(now - step.age_s * 1000).slice(11, 16);
  return h("rect", {class: "step", x: placeInHour(step.age_s + STEP_S / 2).toFixed(2), width: (100 * STEP_S / HOUR_S).toFixed(2), y: 0, height: 40},
    h("title", {}, time + " · " + (value === null ? t("no-data") : format(value))));
}

function drawTrafficPlot(key, [name, format], history, incidents, now) {
  const values = history.map((step) => step[key] ?? null);
  const known = values.filter((value) => value !== null);
  if (key in LATENCY_PLOTS && !known.length) return null;
  const top = chooseTop(known);
  const points = values.map((value, i) => [placeInHour(history[i].age_s), value && Math.min(1, value / top)]);
  const title = t(name);
  const latest = (values[0] ?? null) === null ? "" : t("latest {0}", format(values[0]));
  const figures = known.length ? [latest, t("peak {0}", format(Math.max(...known)))].filter(Boolean).join(" · ") : t("no-data");
  return h("li", {"data-key": key}, h("div", {class: "facts"}, h("h3", {}, title), h("span", {class: "num"}, figures)),
    h("svg", {class: "plot", viewBox: "0 0 100 40", preserveAspectRatio: "none", role: "img", "aria-label": title + colon() + figures},
      [2, 20, 38].map((y) => h("line", {x1: 0, x2: 100, y1: y, y2: y})), drawLine(points, "a"),
      history.map((step, i) => drawStepTip(step, values[i], format, now)),
      incidents.map((incident) => drawIncidentMark(incident, now))),
    h("div", {class: "facts ends"}, h("span", {}, "−60 " + t("minutes")), top > 0 && h("span", {}, t("axis 0–{0}", format(top))),
      h("span", {}, t("now"))));
}

/* The rates of a step are those of the clients where the access logs have them, and otherwise those of the ranks.
   The logs lack the tokens of open streams, and the ranks' figure lacks those of a silent node, so the higher one counts. */
function selectRates(step) {
  const ofRanks = (key) => (step.is_complete ? step[key] : null);
  const tokens = [ofRanks("tokens_per_s"), step.response_tokens_per_s].filter((rate) => rate !== null);
  return {
    ...step, tokens_per_s: tokens.length ? Math.max(...tokens) : null, requests_per_s: step.responses_per_s ?? ofRanks("requests_per_s"),
    errors_per_s: step.error_responses_per_s ?? ofRanks("errors_per_s"),
  };
}

/* On a phone, each row is a block, and each cell shows the title of its column. */
function drawStackedTable(titles, rows) {
  for (const row of rows) [...row.children].forEach((cell, i) => cell.setAttribute("data-title", t(titles[i])));
  return h("div", {class: "wide", tabindex: "0"}, h("table", {class: "num stacked"},
    h("tr", {}, titles.map((title) => h("th", {scope: "col"}, t(title)))), rows));
}

function drawTrafficTable({groups, total, clients}) {
  const columns = Object.entries(TRAFFIC_COLUMNS);
  const rows = Object.entries(groups);
  if (clients) rows.push([t("clients"), clients]);
  else if (rows.length > 1) rows.push([t("total"), total]);
  return drawStackedTable(["in the last minute", ...columns.map(([, [title]]) => title)],
    rows.map(([name, figures]) => h("tr", {}, h("td", {class: "mono whole"}, name),
      columns.map(([key, [, format]]) => h("td", {}, figures[key] === null ? "–" : format(figures[key]))))));
}

function drawGap({node, since, until, cause, requests}) {
  const text = t(GAP_TEXTS.get(cause) ?? "{0} requests lack records or tokens", requests);
  return h("p", {class: "gap warn num"}, t("gap on {0}, {1} to {2}", node, formatTime(since).slice(11, 19), formatTime(until).slice(11)),
    colon(), text);
}

const nameKey = (name) => name || t("(no key)");

function drawKeyTable(keys) {
  return drawStackedTable(["key", ...Object.values(KEY_COLUMNS)], keys.map((key) =>
    h("tr", {"data-key": "key " + key.key_name}, h("td", {class: "mono whole"}, nameKey(key.key_name)),
      Object.keys(KEY_COLUMNS).map((column) => h("td", {}, key[column]?.toLocaleString("en") ?? "–")))));
}

function drawKeys(traffic) {
  if (!traffic?.keys.length) return null;
  const count = NARROW_SCREEN.matches ? MAX_LISTED_KEYS_ON_PHONE : MAX_LISTED_KEYS;
  const more = traffic.keys.slice(count);
  return drawSection("API keys", h("div", {class: "card usage"}, drawKeyTable(traffic.keys.slice(0, count)),
    more.length > 0 && h("details", {}, h("summary", {}, t("{0} more", more.length)), drawKeyTable(more))));
}

function drawTraffic(traffic, incidents, now) {
  if (!traffic) return null;
  const more = traffic.endpoints.length - MAX_LISTED_ENDPOINTS;
  const history = traffic.history.map(selectRates);
  return drawSection("Traffic", h("div", {class: "card traffic"},
    traffic.endpoints.slice(0, MAX_LISTED_ENDPOINTS).map(({url, models}) =>
      h("p", {class: "facts"}, h("span", {class: "mono url"}, url), t("model") + colon() + models.join(comma()))),
    more > 0 && h("p", {class: "soft"}, t("{0} more", more)),
    drawTrafficTable(traffic),
    traffic.failed_count > 0 && h("p", {class: "soft"}, t("errors leave out the clients' own mistakes: status 4xx, except 429")),
    Object.entries(traffic.relays).map(([node, counts]) => h("p", {class: "num"}, t("relay on {0}, since its start", node) + colon() +
      ["answered", "delayed", "resumed", "refused", "lost", "waiting", "queued"].map((key) => t("{0} " + key, counts[key])).join(comma()))),
    traffic.gaps.map(drawGap), drawMissingNodes(traffic.missing_nodes), drawMissingNodes(traffic.missing_logs, "without the clients of {0}"),
    h("ul", {class: "two"}, Object.entries({...RATE_PLOTS, ...LATENCY_PLOTS}).map(([key, plot]) =>
      drawTrafficPlot(key, plot, history, incidents ?? [], now))),
    incidents?.length > 0 && h("p", {class: "soft"}, t("shaded: incidents"))));
}

/* A client has chosen this text. It may be long, or have characters that are invisible or change the direction. */
function drawClientText(text, style = "clipped") {
  const visible = text.replace(/\p{C}/gu, "\ufffd");
  return h("td", {class: "mono " + style, title: visible}, visible || "–");
}

function drawFailedRequest(request) {
  const [outcome, level] = FAILURE_OUTCOMES.get(request.outcome) ?? [request.outcome, "warn"];
  return h("tr", {"data-key": request.at + request.id}, h("td", {}, drawTime(request.at)), h("td", {}, request.status || "–"),
    h("td", {}, drawState(request.outcome, t(outcome), level), request.code && h("p", {class: "mono soft"}, request.code)),
    drawClientText(request.id, "id whole"), h("td", {class: "mono"}, nameKey(request.key_name)),
    drawClientText(request.api), drawClientText(request.model),
    [request.node, request.rank || "–"].map((name) => h("td", {class: "mono"}, name)), h("td", {}, formatLatency(request.duration_s)));
}

function drawFailedRequests(traffic) {
  if (!traffic?.failed_requests.length) return null;
  return drawSection("Recent failed requests", h("details", {class: "card failures", open: !NARROW_SCREEN.matches},
    h("summary", {}, t("{0} in the last hour at all relays; the worst are first", traffic.failed_count)),
    drawStackedTable(FAILURE_COLUMNS, traffic.failed_requests.map(drawFailedRequest))));
}
