/* Draws what belongs to this node: components, router, cache hit rates and events. */
/* In other states, the checks say nothing about the component, or the state already includes their result. */
const CHECKED_STATES = new Set(["ready", "unhealthy", "stopping"]);

/* "2025-03-01 14:26:00 UTC+8", in the browser's time zone. */
function formatTime(time) {
  const date = new Date(time);
  const offset = -date.getTimezoneOffset();
  const minutes = Math.abs(offset);
  const zone = offset ? (offset > 0 ? "+" : "-") + Math.floor(minutes / 60) + (minutes % 60 ? ":" + minutes % 60 : "") : "";
  return new Date(date.getTime() + offset * 60000).toISOString().slice(0, 19).replace("T", " ") + " UTC" + zone;
}

const drawTime = (time) => h("time", {class: "num", datetime: new Date(time).toISOString()}, formatTime(time));
const formatPercent = (rate) => (rate === null || rate === undefined ? "–" : Math.round(rate * 100) + " %");

function drawSection(title, ...content) {
  const id = "h-" + title.toLowerCase().replace(/\W+/g, "-");
  return h("section", {"aria-labelledby": id, "data-key": id}, h("h2", {id}, t(title)), content);
}

function drawAge(time, now) {
  const date = new Date(time);
  return h("time", {datetime: date.toISOString(), title: formatTime(date)}, formatDuration((now - date) / 1000));
}

function drawFact(name, value) {
  return value === null || value === undefined || value === "" ? null : h("span", {class: "num"}, t(name) + " " + value);
}

function listFailingChecks(component) {
  if (!CHECKED_STATES.has(component.state)) return [];
  return Object.entries(component.checks).filter(([, check]) => check.status === "fail");
}

function drawAlert(level, title, lines, key = title) {
  return h("div", {class: "card alert " + level, "data-key": "alert-" + key},
    h("h3", {}, t(title)), lines.filter(Boolean).map((line) => h("p", {}, line)));
}

function drawAlerts(s) {
  const {postponed} = s.etcd;
  return [
    postponed.length ? drawAlert("warn", "postponed", postponed) : null,
    Object.entries(s.failed_tasks).map(([name, task]) =>
      drawAlert("bad", "task failed", [name + colon() + task.error], "task-" + name)),
    s.drain ? drawAlert("warn", "draining",
      [s.drain.detail, t("unfinished requests") + colon() + (s.drain.unfinished_requests ?? "–")]) : null,
  ];
}

function drawCheck(name, check, level) {
  const age = check.age_s === null ? t("not run yet") : formatDuration(check.age_s) + (lang === "zh" ? "" : " ") + t("ago");
  return h("li", {class: "check", "data-key": name}, drawState(check.status, name + colon() + t(check.status), level),
    h("p", {}, check.detail), h("span", {class: "soft num"}, age));
}

/* `component` needs a state and checks. If it is not running, the results are old. */
function drawChecks(component) {
  const checks = Object.entries(component.checks);
  if (!checks.length) return null;
  const failing = listFailingChecks(component);
  const getCheckLevel = (check) => {
    if (CHECKED_STATES.has(component.state)) return getLevel(check.status);
    if (component.state !== "starting") return "idle";
    return check.status === "fail" ? "wait" : getLevel(check.status);
  };
  return h("div", {class: "checks"},
    failing.length ? h("ul", {"data-key": "failing"}, failing.map(([name, check]) => drawCheck(name, check))) : null,
    h("details", {"data-key": "all"},
      h("summary", {}, h("span", {}, t("checks")),
        checks.map(([name, check]) => drawState(check.status, name, getCheckLevel(check)))),
      h("ul", {}, checks.map(([name, check]) => drawCheck(name, check, getCheckLevel(check))))));
}

/* How long the operation has taken so far, and how long it typically takes. */
function drawProgress(progress) {
  if (!progress) return null;
  const typical = progress.typical_s === null ? null : t("typically") + " " + formatDuration(progress.typical_s);
  const elapsed = t(progress.operation === "clean" ? "cleaning" : progress.operation) + colon() + formatDuration(progress.elapsed_s);
  const activity = progress.activity + (progress.percent === null ? "" : colon() + progress.percent + " %");
  const limit = progress.max_limit_s ? t("with progress, at most") + " " + formatDuration(progress.max_limit_s) : null;
  return h("p", {class: "why num", "data-key": "progress"},
    [elapsed, typical, activity, limit].filter(Boolean).join(" · "),
    progress.is_slow ? [" ", drawState("starting-slowly", t("slow"))] : null);
}

function drawLastFailure(component) {
  const failure = component.last_failure;
  // While the component restarts, its reason has the same text.
  if (!failure || (component.state !== "ready" && component.reason.includes(failure.message))) return null;
  return h("p", {class: "why soft", "data-key": "failure"}, t("last failure") + " ", drawTime(failure.at),
    colon(), failure.message + (failure.detail ? " [" + failure.detail + "]" : ""));
}

/* Logs may have prompts and addresses of clients, so this port, which has no authentication, does not serve them. */
function drawLogCommand(name, node) {
  return h("p", {class: "why soft log", "data-key": "log"}, t("log") + colon(), h("code", {}, `yrnode logs ${name} --node ${node}`));
}

function drawComponent(name, c, node, now) {
  return h("li", {class: "unit", "data-key": name, "data-name": name, "data-state": c.state},
    drawState(c.state), h("h3", {class: "mono"}, name),
    h("span", {class: "for soft num"}, t("for") + " ", drawAge(c.since, now)),
    h("span", {class: "facts"},
      drawFact("pid", c.pid), drawFact("generation", c.generation || null), drawFact("restarts", c.restarts)),
    drawProgress(c.progress),
    c.reason && c.state !== "ready" ? h("p", {class: "why"}, c.reason) : null,
    drawLastFailure(c), drawChecks(c), drawLogCommand(name, node));
}

function drawComponents(s, now) {
  return drawSection("Components of this node", h("ul", {class: "card rows"},
    Object.entries(s.components).map(([name, c]) => drawComponent(name, c, s.node, now)),
    h("li", {class: "unit", "data-key": "yrnode"}, drawState(s.shutting_down ? "stopping" : "running"),
      h("h3", {class: "mono"}, "yrnode"), h("span", {class: "for soft num"}, t("for") + " ", drawAge(s.started_at, now)),
      h("span", {class: "facts"}, drawFact("version", s.version)), drawChecks({state: "ready", checks: s.node_checks}))));
}

/* Each point has its place from 0 to 100, and its value from 0 to 1. A value of null interrupts the line. */
function drawLine(points, style) {
  const parts = [[]];
  for (const [x, value] of points) {
    if (value === null) parts.push([]);
    else parts.at(-1).push([x, 38 - value * 36].map((n) => n.toFixed(2)));
  }
  return parts.filter((part) => part.length).map((part) => {
    const [x, y] = part[0];
    return part.length > 1 ? h("polyline", {class: style, points: part.join(" ")})
      : h("line", {class: style, x1: x, x2: Number(x) + 1, y1: y, y2: y});
  });
}

/* The hit rates of the last 15 minutes. */
function drawPlot(name, rank, points) {
  const drawColumn = (column, style) => drawLine(points.map((point) => [(900 - point[0]) / 9, point[column]]), style);
  const label = name + colon() + t("local") + " " + formatPercent(rank.local_win) + ", " + t("external") + " " +
    formatPercent(rank.ext_win) + " (" + t("in the last minute") + ")";
  return h("svg", {class: "plot", viewBox: "0 0 100 40", preserveAspectRatio: "none", role: "img", "aria-label": label},
    [2, 20, 38].map((y) => h("line", {x1: 0, x2: 100, y1: y, y2: y})),
    drawColumn(3, "c"), drawColumn(1, "a"), drawColumn(2, "b"));
}

function drawCache(cache) {
  if (!cache || !Object.keys(cache.ranks).length) return null;
  return drawSection("Cache hit rates", h("ul", {class: "two"}, Object.entries(cache.ranks).map(([name, rank]) =>
    h("li", {class: "card", "data-key": name},
      h("div", {class: "facts"}, h("h3", {class: "mono"}, name), h("span", {}, t(rank.use))),
      h("div", {class: "keys num"}, h("span", {class: "a"}, "— " + t("local") + " " + formatPercent(rank.local_win)),
        h("span", {class: "b"}, "╌ " + t("external") + " " + formatPercent(rank.ext_win)),
        h("span", {}, "┈ " + t("effective") + " " + formatPercent(rank.eff_win))),
      drawPlot(name, rank, cache.series[name] ?? []),
      h("div", {class: "facts ends"},
        h("span", {}, "−15 " + t("minutes")), h("span", {}, "0–100 %"), h("span", {}, t("now")))))));
}

function drawRouter(router) {
  if (!router) return null;
  return drawSection("Router", h("ul", {class: "card rows"},
    h("li", {"data-key": "url"}, h("span", {class: "mono"}, router.url), " ", h("span", {class: "soft"}, router.kind),
      router.error ? h("p", {class: "bad"}, router.error) : null),
    router.backends.map((b) => h("li", {class: "unit", "data-key": b.node + b.rank}, drawState(b.state),
      h("h3", {class: "mono"}, b.rank), h("span", {class: "for soft"}, b.node + " · " + t(b.role)),
      h("span", {class: "facts mono"}, b.url), b.reason ? h("p", {class: "why soft"}, b.reason) : null))));
}

function drawEvent(event) {
  const {phrase, reason, message} = describeEvent(event);
  return h("li", {class: "event", "data-key": String(event.seq)}, drawTime(event.at * 1000),
    h("p", {}, h("span", {class: "mono"}, event.target), " ", drawState(event.type, phrase),
      [reason, message].filter(Boolean).map((part) => [colon(), part])));
}

function drawEvents(events) {
  return drawSection("Events", h("details", {class: "card"},
    h("summary", {}, t("latest events of this node")), h("ol", {class: "timeline"}, events.map(drawEvent))));
}
