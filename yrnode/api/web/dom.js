/* Creates elements. Text from the daemon is only ever added as text, never as HTML. */
const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path", "circle", "polyline", "line", "rect", "title"]);

function h(tag, attributes, ...children) {
  const node = SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value !== null && value !== undefined && value !== false) node.setAttribute(name, value === true ? "" : value);
  }
  for (const child of children.flat(3)) {
    if (child !== null && child !== undefined && child !== "" && child !== false) node.append(child);
  }
  return node;
}

/* Changes `old` into `fresh` but keeps equal elements, so that focus, selection and opened details are not lost. */
function morph(old, fresh) {
  for (const {name} of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const {name, value} of fresh.attributes) {
    if (name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  // Obsolete elements go first. Otherwise all later ones would be moved, which loses their focus and scroll position.
  const freshKeys = new Set([...fresh.children].map((c) => c.dataset?.key));
  for (const child of [...old.children]) {
    if (child.dataset?.key && !freshKeys.has(child.dataset.key)) child.remove();
  }
  const keyed = new Map([...old.children].filter((c) => c.dataset?.key).map((c) => [c.dataset.key, c]));
  let current = old.firstChild;
  for (const next of [...fresh.childNodes]) {
    const same = next.dataset?.key ? keyed.get(next.dataset.key) : current;
    keyed.delete(next.dataset?.key);
    if (same && same.nodeName === next.nodeName && (same.dataset?.key ?? "") === (next.dataset?.key ?? "")) {
      if (same !== current) old.insertBefore(same, current);
      else current = current.nextSibling;
      if (same.nodeType !== 1) {
        if (same.data !== next.data) same.data = next.data;
      } else morph(same, next);
    } else old.insertBefore(next, current);
  }
  while (current) {
    const obsolete = current;
    current = current.nextSibling;
    obsolete.remove();
  }
}

/* How serious a state or an event is. All others mean that something is in progress. */
const LEVELS = {
  good: ["ready", "ok", "running", "in", "up", "recovered", "check-passed", "node-ready", "backend-added", "drained",
    "etcd-available", "etcd-writes-accepted", "protocol-mismatch-resolved", "api-listening", "incident-closed"],
  warn: ["recovering", "group-recovering", "successor-failed", "process-replaced",
    "unhealthy", "leaving", "restarting", "check-failed", "starting-slowly", "group-restarting", "node-not-ready",
    "events-skipped", "deregistration-failed", "action-failed", "state-file-problem", "drain-timeout",
    "protocol-mismatch", "api-port-in-use", "request-rejected", "incident-opened", "revision-rejected", "revision-returned"],
  bad: ["failed", "fail", "fenced", "absent", "unreachable", "group-failed", "etcd-unavailable", "etcd-writes-rejected",
    "etcd-data-lost", "reconcile-failed", "task-failed", "node-unreachable"],
  idle: ["stopped", "out", "unknown"],
};
const LEVEL_OF = new Map(Object.entries(LEVELS).flatMap(([level, values]) => values.map((value) => [value, level])));
const getLevel = (value) => LEVEL_OF.get(value) ?? "wait";

/* Each level has its own shape, so that no information depends on colour. */
function drawIcon(level) {
  const shape = {
    good: h("circle", {cx: 8, cy: 8, r: 7, stroke: "none"}),
    warn: h("path", {d: "M8 1 15.5 15H.5Z", stroke: "none"}),
    bad: h("path", {d: "M2 2 14 14M14 2 2 14", "stroke-width": 4}),
    wait: [h("circle", {cx: 8, cy: 8, r: 6, fill: "none", "stroke-width": 2}), h("path", {d: "M8 2A6 6 0 0 1 8 14Z", stroke: "none"})],
    idle: h("circle", {cx: 8, cy: 8, r: 6, fill: "none", "stroke-width": 2}),
  }[level];
  return h("svg", {viewBox: "0 0 16 16", "aria-hidden": "true"}, shape);
}

function drawState(value, text = t(value), level = getLevel(value)) {
  return h("span", {class: "state " + level}, drawIcon(level), h("span", {}, text));
}
