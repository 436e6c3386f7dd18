/* Draws what is the same on all nodes: headline, groups, routers, nodes and past incidents. */
const MAX_LISTED_NODES = 8;
const MAX_PAST_INCIDENTS = 20;
const SERVING_LEVELS = {
  "serving": "good", "reduced": "warn", "not-serving": "bad", "starting": "wait", "stopped": "idle", "unknown": "warn",
};

const describeServingState = (state) => t(state.replace("-", " ").toUpperCase());

function drawHeadline(state, since, now, lines, isPlanned = false) {
  const level = isPlanned ? "wait" : SERVING_LEVELS[state];
  // Only a command stops or drains the service.
  const remark = isPlanned || state === "stopped" ? t("planned") : "";
  return h("div", {class: "card head " + level, "data-key": "head", "data-state": state},
    h("p", {class: "title"}, drawState(state, describeServingState(state) + bracket(remark), level), " ",
      since ? h("span", {class: "num"}, t("for") + " ", drawAge(since, now)) : null),
    lines.filter(Boolean).map((line) => h("p", {}, line)));
}

function drawClusterHeadline({service: headline, at}, now) {
  return drawHeadline(headline.state, headline.since, now, [
    ...Object.entries(headline.parts).map(([name, part]) =>
      [name + colon() + t(part.state), bracket(part.detail)]),
    headline.remaining_s && t("expected ready in about {0}", formatDuration(Math.max(1, headline.remaining_s))),
    ...Object.entries(headline.paused).map(([name, since]) =>
      t("healing of {0} paused for {1}", name === "all" ? t("all components") : name, formatDuration((now - new Date(since)) / 1000))),
    h("span", {class: "soft"}, t("as of") + " ", drawTime(at)),
  ], headline.is_planned);
}

/* Replaces the headline while the page receives nothing. `since`: on this browser's clock. */
function drawDisconnected(since) {
  return drawHeadline("unknown", since, Date.now(), [
    t("no connection to yrnode on this node; try the page of another node"),
    t("everything below is outdated: it is the state of {0}", formatTime(since)),
  ]);
}

function drawGroups(s) {
  return drawSection("Groups", h("ul", {class: "two"}, Object.entries(s.cluster_groups).map(([name, group]) => {
    const isExplained = s.incidents.some((incident) => incident.name === group.incident && incident.advice.action_needed);
    const awaited = isExplained || group.state === "unknown" ? [] : s.groups[name]?.waiting_for ?? [];
    const listed = awaited.length > 4 ? [...awaited.slice(0, 3), t("{0} more", awaited.length - 3)] : awaited;
    return h("li", {class: "card", "data-key": name},
      h("div", {class: "facts"}, h("h3", {class: "mono"}, name), drawState(group.state),
        drawFact("generation", group.generation), drawFact("revision", group.revision), drawFact("incident", group.incident)),
      drawProgress(s.groups[name]?.progress),
      listed.length ? h("p", {class: "soft"}, t("waits for") + colon(), listed.join(comma())) : null);
  })));
}

/* The names of the nodes for each row. In a large cluster, equal nodes share a row, and the rare ones come first. */
function groupNodes({nodes, peers}) {
  const names = Object.keys(nodes);
  const rows = new Map();
  for (const name of names) {
    const key = names.length > MAX_LISTED_NODES ? JSON.stringify([nodes[name], peers[name]?.differences ?? []]) : name;
    rows.set(key, [...(rows.get(key) ?? []), name]);
  }
  return [...rows.values()].sort((a, b) => a.length - b.length);
}

/* A loopback address would lead to the reader's own host. */
function getReachableApi(peer) {
  return /^(127\.|\[::1\])/.test(peer?.api) ? null : peer?.api;
}

function drawNode(names, s) {
  const [name] = names;
  const isLost = s.nodes[name].state === "absent" && s.nodes[name].problems.includes("node-lost");
  const {state, phases, problems} = isLost ? {state: "unreachable", phases: {}, problems: []} : s.nodes[name];
  const peer = s.peers[name];
  const isFolded = names.length > 3;
  return h("li", {class: "node", "data-key": name}, drawState(state),
    h("h3", {}, isFolded ? t("{0} nodes", names.length) : h("span", {class: "mono"}, names.join(" ")), " ",
      names.length === 1 ? h("span", {class: "soft"}, name === s.node ? t("this node") : getReachableApi(peer)) : null),
    h("div", {class: "phases"}, Object.hasOwn(s.config.spares.nodes, name) && h("span", {class: "tag"}, t("spare")),
      s.nodes[name].is_stopped && drawState("stopped", t("stopped by an operator")),
      Object.entries(phases).map(([group, phase]) => drawState(phase, group + colon() + t(phase))),
      problems.map((kind) => drawState(kind, t(kind).replaceAll("-", " "), "warn"))),
    peer?.differences.map((line) => h("p", {class: "why warn"}, line)),
    isFolded ? h("details", {class: "why"}, h("summary", {}, t("names")), h("p", {class: "mono"}, names.join(" "))) : null);
}

/* The headline covers a single router. */
function drawRouters({routers, router_address: address}) {
  if (!address && Object.keys(routers).length < 2) return null;
  return drawSection("Routers", h("ul", {class: "card rows"}, Object.entries(routers).map(([node, router]) =>
    h("li", {class: "unit", "data-key": node}, drawState(router.state), h("h3", {class: "mono"}, node),
      router.holds_address ? h("span", {class: "facts mono"}, address) : null,
      router.detail ? h("p", {class: "why soft"}, router.detail) : null))));
}

function drawNodes(s) {
  return drawSection("Nodes", h("ul", {class: "card rows"}, groupNodes(s).map((names) => drawNode(names, s))));
}

/* `reasons`: by node, why it could not be read. */
function drawMissingNodes(reasons, title = "without {0}") {
  const missing = Object.keys(reasons);
  const names = missing.length > MAX_LISTED_NODES ? t("{0} nodes", missing.length) : missing.join(comma());
  return missing.length > 0 && h("p", {class: "warn"}, t(title, names) + colon(),
    [...new Set(Object.values(reasons))].join(semicolon()));
}

function drawOutcome({state, began_at: beganAt, duration_s: seconds}, now) {
  if (state === "open") return drawState(state, t("open for {0}", formatDuration((now - new Date(beganAt)) / 1000)), "warn");
  return state === "closed" ? drawState(state, t("over after {0}", formatDuration(seconds)), "good")
    : drawState(state, t("end not recorded"));
}

const formatSeconds = (seconds) => (seconds < 60 ? seconds.toFixed(1) + UNITS[lang][3] : formatDuration(seconds));

function describeStart(start) {
  const phases = Object.entries(start?.phases ?? {}).map(([phase, seconds]) => t(phase) + " " + formatSeconds(seconds));
  return phases.length ? start.rank + colon() + phases.join(comma()) : "";
}

function drawPastIncident(incident, timeline, now) {
  const card = incident.card[lang];
  const steps = Object.entries(incident.phases).sort((a, b) => a[1] - b[1])
    .map(([phase, seconds]) => t(phase) + " +" + formatSeconds(seconds));
  return h("li", {"data-key": incident.name}, h("details", {class: "past", "data-incident": incident.name},
    h("summary", {}, h("span", {class: "tag mono"}, incident.name), drawTime(incident.began_at),
      h("span", {class: "cause"}, card.title), drawOutcome(incident, now)),
    drawCardBody(card, now, drawField(t("recovery"), steps.join(" → ")), drawField(t("start"), describeStart(incident.starts[0]))),
    h("ol", {class: "timeline"}, timeline ? timeline.map(drawEvent) : h("li", {class: "soft"}, t("loading")))));
}

/* `incidents`: null until they are loaded. `timelines`: by name, of those that were opened. */
function drawHistory(incidents, timelines, now) {
  const rows = (incidents ?? []).slice(0, MAX_PAST_INCIDENTS).map((i) => drawPastIncident(i, timelines.get(i.name), now));
  const more = (incidents?.length ?? 0) - rows.length;
  return drawSection("History", h("ul", {class: "card rows"},
    rows.length ? rows : h("li", {class: "soft"}, t(incidents ? "no incidents yet" : "loading")),
    more ? h("li", {class: "soft"}, t("{0} more", more) + colon() + "yrnode incidents") : null));
}
