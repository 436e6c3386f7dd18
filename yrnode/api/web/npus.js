/* Draws the health and the memory of the NPUs of all nodes. */
const NPU_LEVELS = new Map([["OK", "good"], ["Warning", "warn"]]);
const formatGiB = (bytes) => String(Number((bytes / 2 ** 30).toFixed(1)));
const hasHealthyNpus = ({devices}) => devices.length > 0 && devices.every(({health}) => health === "OK");

function drawNpu({number, health, used_bytes: used, total_bytes: total}) {
  const percent = total ? Math.min(100, 100 * used / total) : 0;
  return h("li", {"data-key": String(number)},
    h("div", {class: "facts"}, h("span", {class: "num"}, "NPU " + number), drawState(health, health === "UNKNOWN" && lang === "zh" ? t("unknown") : t(health), NPU_LEVELS.get(health) ?? "bad")),
    h("svg", {class: "memory", viewBox: "0 0 100 1", preserveAspectRatio: "none", "aria-hidden": "true"},
      h("rect", {width: percent.toFixed(1), height: 1})),
    h("p", {class: "soft num"}, formatGiB(used) + " / " + formatGiB(total) + " GiB"));
}

function drawNodeNpus([node, {devices, age_s: ageS}]) {
  const models = [...new Set(devices.map(({name}) => name))];
  return h("li", {"data-key": node},
    h("div", {class: "facts"}, h("h3", {class: "mono"}, node), models.map((name) => h("span", {}, name)),
      h("span", {class: "num"}, t("read {0} ago", formatDuration(ageS)))),
    devices.length ? h("ul", {class: "npus"}, devices.map(drawNpu)) : h("p", {class: "warn"}, t("npu-smi lists no NPUs")));
}

/* In a large cluster, the nodes whose NPUs are all healthy are folded away. */
function drawNpus(npus) {
  const nodes = Object.entries(npus?.nodes ?? {});
  if (!nodes.length) return null;
  const folded = nodes.length > MAX_LISTED_NODES ? nodes.filter(([, node]) => hasHealthyNpus(node)) : [];
  const missing = drawMissingNodes(npus.missing_nodes);
  return drawSection("NPUs", h("ul", {class: "card rows"},
    nodes.filter((node) => !folded.includes(node)).map(drawNodeNpus),
    folded.length > 0 && h("li", {"data-key": " folded"}, h("details", {},
      h("summary", {}, t("{0} nodes with healthy NPUs", folded.length)), h("ul", {class: "rows"}, folded.map(drawNodeNpus)))),
    missing && h("li", {"data-key": " missing"}, missing)));
}
