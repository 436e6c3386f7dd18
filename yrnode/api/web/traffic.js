/* Draws the address for clients, the traffic of each group, that of the last hour, and the failed requests. */
const HOUR_S = 3600;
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
const FAILURE_COLUMNS = ["arrival", "status", "outcome", "request ID", "API", "model", "relay", "last attempt", "duration"];
const FAILURE_OUTCOMES = new Map([["lost", ["request lost", "bad"]], ["refused", ["refused by the relay", "warn"]],
  ["rejected", ["rejected by the rank", "warn"]]]);

const placeInHour = (ageS) => Math.max(0, 100 - ageS / HOUR_S * 100);

function drawIncidentMark({name, state, began_at: beganAt, duration_s: seconds}, now) {
  const ageS = (now - new Date(beganAt)) / 1000;
  const end = placeInHour(state === "open" ? 0 : ageS - seconds);
  const width = Math.max(0.5, end - placeInHour(ageS));
  return end > 0 && h("rect", {x: (end - width).toFixed(2), width: width.toFixed(2), y: 0, height: 40}, h("title", {}, name));
}

function drawTrafficPlot(key, [name, format], history, incidents, now) {
  const values = history.map((step) => step[key] ?? null);
  if (key in LATENCY_PLOTS && values.every((value) => value === null)) return null;
  const peak = Math.max(0, ...values);
  const points = values.map((value, i) => [placeInHour(history[i].age_s), value && value / peak]);
  const title = t(name);
  const scale = t("peak {0}", format(peak));
  return h("li", {"data-key": key}, h("div", {class: "facts"}, h("h3", {}, title), h("span", {class: "num"}, scale)),
    h("svg", {class: "plot", viewBox: "0 0 100 40", preserveAspectRatio: "none", role: "img", "aria-label": title + colon() + scale},
      incidents.map((incident) => drawIncidentMark(incident, now)),
      [2, 20, 38].map((y) => h("line", {x1: 0, x2: 100, y1: y, y2: y})), drawLine(points, "a")),
    h("div", {class: "facts ends"}, h("span", {}, "−60 " + t("minutes")), h("span", {}, t("now"))));
}

function drawTrafficTable({groups, total, clients}) {
  const columns = Object.entries(TRAFFIC_COLUMNS);
  const rows = Object.entries(groups);
  if (clients) rows.push([t("clients"), clients]);
  else if (rows.length > 1) rows.push([t("total"), total]);
  return h("div", {class: "wide", tabindex: "0"}, h("table", {class: "num"},
    h("tr", {}, ["in the last minute", ...columns.map(([, [title]]) => title)].map((title) => h("th", {scope: "col"}, t(title)))),
    rows.map(([name, figures]) => h("tr", {}, h("td", {class: "mono"}, name),
      columns.map(([key, [, format]]) => h("td", {}, figures[key] === null ? "–" : format(figures[key])))))));
}

function drawTraffic(traffic, incidents, now) {
  if (!traffic) return null;
  const more = traffic.endpoints.length - MAX_LISTED_ENDPOINTS;
  const history = traffic.history.map((step) => ({...step, errors_per_s: step.error_responses_per_s ?? step.errors_per_s}));
  return drawSection("Traffic", h("div", {class: "card traffic"},
    traffic.endpoints.slice(0, MAX_LISTED_ENDPOINTS).map(({url, models}) =>
      h("p", {class: "facts"}, h("span", {class: "mono url"}, url), t("model") + colon() + models.join(comma()))),
    more > 0 && h("p", {class: "soft"}, t("{0} more", more)),
    drawTrafficTable(traffic),
    Object.entries(traffic.relays).map(([node, counts]) => h("p", {class: "num"}, t("relay on {0}, since its start", node) + colon() +
      ["answered", "delayed", "resumed", "refused", "lost", "waiting", "queued"].map((key) => t("{0} " + key, counts[key])).join(comma()))),
    drawMissingNodes(traffic.missing_nodes),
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
    drawClientText(request.id, "id"), drawClientText(request.api), drawClientText(request.model),
    [request.node, request.rank || "–"].map((name) => h("td", {class: "mono"}, name)), h("td", {}, formatLatency(request.duration_s)));
}

function drawFailedRequests(requests) {
  if (!requests?.length) return null;
  return drawSection("Recent failed requests", h("details", {class: "card failures", open: true},
    h("summary", {}, t("the latest of the last hour, at all relays")),
    h("div", {class: "wide", tabindex: "0"}, h("table", {class: "num"},
      h("tr", {}, FAILURE_COLUMNS.map((title) => h("th", {scope: "col"}, t(title)))), requests.map(drawFailedRequest)))));
}
