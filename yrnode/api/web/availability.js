/* Draws the availability as a timeline, and the single points of failure. */
const WINDOWS_S = [3600, 86400, 7 * 86400, 30 * 86400];
const MAX_LISTED_INTERVALS = 20;
const BAR_WIDTH = 1000;
const MIN_MARK_WIDTH = 2;  // so that a short outage is visible in a long window
/* The height of a mark shows its state also without colour. Later states are drawn on top. */
const MARK_HEIGHTS = {"serving": 8, "unknown": 8, "reduced": 18, "not-serving": 30};
const INTERVAL_LEVELS = {"serving": "good", "unknown": "idle", "reduced": "warn", "not-serving": "bad"};

/* For explain/status/single_points.py. */
const SINGLE_POINTS_ZH = {
  "only-etcd": "{nodes} 故障后将无法自愈：etcd 只有这一个成员；请在 etcd.nodes 中列出三个节点。",
  "last-quorum": "{nodes} 中任一节点故障后将无法自愈：{down} 上的 etcd 已不可用；请将其恢复，或更换该节点。",
  "only-router": "{nodes} 故障将导致服务中断：只有这一个路由；请设置 router.nodes 和 router.address。",
  "last-router": "{nodes} 故障将导致服务中断：{down} 上的路由已不可用；请将其恢复，或更换该节点。",
  "no-address": "{nodes} 中任一节点故障后，其客户端不会切换到其他路由；若前端没有负载均衡器，请设置 router.address。",
  "only-replica": "{nodes} 故障将导致服务中断：{name} 没有副本；请在其他节点上增加一个组，并将两者列入 router.groups。",
  "prefill-decode": "{nodes} 故障将导致服务中断：请求依赖 {name}；请在 router.prefill 和 router.decode 中各配置第二个组。",
  "shared-node": "{nodes} 故障将导致服务中断：所有副本都依赖它；请将 {name} 之一迁移到独立的节点。",
  "last-replica": "{nodes} 故障将导致服务中断：目前只有 {name} 在提供服务；请等待或恢复 {down}。",
  "only-service": "{nodes} 故障后将无法自愈：组依赖的 {name} 只在此运行；请为该服务再配置一个节点。",
  "last-service": "{nodes} 故障后将无法自愈：{down} 上的 {name} 已不可用；请将其恢复，或更换该节点。",
  "no-breaker": "{nodes} 故障将导致服务中断：没有 etcd 时，{name} 会因丢失的 worker 而停顿；请为 rank 启用熔断器，或保持三个 etcd 成员运行。",
};
const ONLY_SPARES_ZH = "{nodes} 故障将导致服务中断：请求依赖 {name}；此类路由无法切换到第二个组，请配置 spares 以缩短中断时间。";

function describeSinglePoint({kind, text, cure, values, can_fail_over: canFailOver = true}) {
  const chinese = canFailOver ? SINGLE_POINTS_ZH[kind] : ONLY_SPARES_ZH;
  return lang === "zh" ? chinese.replace(/\{(\w+)\}/g, (_, name) => values[name]) : text + "; " + cure;
}

function drawSinglePoints({single_points: points}) {
  if (!points.length) return null;
  return drawSection("Single points of failure", h("ul", {class: "card rows"}, points.map((point) =>
    h("li", {class: "risk"}, describeSinglePoint(point)))));
}

function describeIntervalState({state, planned}) {
  const kind = state === "serving" || state === "unknown" ? "" : t(planned ? "planned" : "unplanned");
  return describeServingState(state) + bracket(kind);
}

function describeIntervalCause({cause}) {
  if (!cause) return "";
  const {incident, text, node, component, affected, kind} = cause;
  if (lang !== "zh") return [incident, text].filter(Boolean).join(": ");
  // As in the title of a card, the place and the kind stand for the text.
  const place = node && component ? `${node} 上的 ${component}` : component || (node && `节点 ${node}`);
  const groups = affected.join(comma());
  return [incident, place || groups, t(kind)].filter(Boolean).join("：");
}

function drawTimeline({since, until, intervals}) {
  const toX = (time) => BAR_WIDTH * (new Date(time) - new Date(since)) / Math.max(1, new Date(until) - new Date(since));
  const marks = Object.entries(MARK_HEIGHTS).flatMap(([state, height]) =>
    intervals.filter((interval) => interval.state === state).map((interval) => {
      const width = Math.max(MIN_MARK_WIDTH, toX(interval.until) - toX(interval.since));
      const x = Math.min(toX(interval.since), BAR_WIDTH - width);
      const facts = [formatTime(interval.since), formatSeconds(interval.duration_s), describeIntervalState(interval)];
      const style = INTERVAL_LEVELS[state] + (interval.planned ? " planned" : "");
      return h("rect", {class: style, x: x.toFixed(1), width: width.toFixed(1), y: 30 - height, height},
        h("title", {}, [...facts, describeIntervalCause(interval)].filter(Boolean).join(" · ")));
    }));
  return [
    h("svg", {class: "bar", viewBox: `0 0 ${BAR_WIDTH} 30`, preserveAspectRatio: "none", role: "img",
      "aria-label": t("Availability")}, marks),
    h("div", {class: "facts ends"}, drawTime(since), drawTime(until)),
  ];
}

function drawTotals(report) {
  const drawTotal = (state, seconds, plannedSeconds) => drawState(state, describeServingState(state) + colon() +
    formatDuration(seconds) + bracket(plannedSeconds ? t("planned") + " " + formatDuration(plannedSeconds) : ""),
  INTERVAL_LEVELS[state]);
  const drawSum = (state, time) => drawTotal(state, time.planned_s + time.unplanned_s, time.planned_s);
  return h("div", {class: "phases num"}, drawSum("not-serving", report.not_serving), drawSum("reduced", report.reduced),
    drawTotal("serving", report.serving_s), drawTotal("unknown", report.unknown_s));
}

function drawInterval(interval) {
  return h("li", {class: "event", "data-key": interval.since}, drawTime(interval.since),
    h("p", {}, drawState(interval.state, describeIntervalState(interval), INTERVAL_LEVELS[interval.state]), " ",
      [formatSeconds(interval.duration_s), describeIntervalCause(interval)].filter(Boolean).join(" · ")));
}

function drawLostRequests({requests_in_flight: count, incidents_without_count: unknown}) {
  if (!count && !unknown) return null;
  const known = unknown ? t(count ? "at least {0}" : "unknown", count) : count;
  return h("p", {class: "num"}, t("requests in flight on failed components") + colon() + known);
}

/* `report`: null until it is loaded. */
function drawAvailability(report, windowSeconds) {
  const disturbed = (report?.intervals ?? []).filter(({state}) => state !== "serving").reverse();
  const more = disturbed.length - MAX_LISTED_INTERVALS;
  const percent = report?.percent ?? null;
  return drawSection("Availability", h("div", {class: "card availability"},
    h("div", {class: "facts ends"},
      h("h3", {class: "num"}, percent === null ? t(report ? "no record of this time" : "loading") : t("{0} % available", percent)),
      h("span", {class: "tools"}, WINDOWS_S.map((seconds) => h("button",
        {type: "button", "data-window": seconds, "aria-pressed": String(seconds === windowSeconds)}, formatDuration(seconds))))),
    report ? drawLostRequests(report) : null,
    report?.may_be_incomplete ? h("p", {class: "soft"}, t("etcd is unavailable: other nodes may have recorded more")) : null,
    report?.intervals.length ? [drawTimeline(report), drawTotals(report)] : null,
    disturbed.length ? h("details", {"data-key": "intervals"}, h("summary", {}, t("times and causes")),
      h("ol", {class: "timeline"}, disturbed.slice(0, MAX_LISTED_INTERVALS).map(drawInterval),
        more > 0 ? h("li", {class: "soft"}, t("{0} more", more) + colon() + "yrnode availability") : null)) : null));
}
