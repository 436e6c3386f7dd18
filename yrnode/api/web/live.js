/* Receives the stream, redraws the page, switches the language and announces changes to screen readers. */
const MAX_EVENTS = 100;
const SILENCE_LIMIT_MS = 15000;  // the status is sent at least every 5 s
const AVAILABILITY_PERIOD_MS = 30000;
const TRAFFIC_PERIOD_MS = 5000;
const NPU_PERIOD_MS = 15000;
const MAX_HELD_MS = 30000;
const TITLE_PERIOD_MS = 10000;
const main = document.getElementById("main");
const link = document.getElementById("link");
const announcement = document.getElementById("announcement");
const button = document.getElementById("lang");
let status = null;
let cache = null;
let events = [];
let clockOffsetMs = 0;  // this browser's clock minus the daemon's
let pastIncidents = null;
let timelines = new Map();
let isHistoryOutdated = false;
let isHistoryLoading = false;
let availability = null;
let windowSeconds = 86400;
let availabilityDueAt = 0;
let traffic = null;
let trafficDueAt = 0;
let npus = null;
let npusDueAt = 0;
const outdated = new Map();  // for each path whose last value is shown again, the nodes that have not responded
const loadedAt = new Map();
let titleDueAt = 0;
let receivedAt = Date.now();
let silenceTimer = null;
let isLost = false;
let source = null;
let retryDelayMs = 1000;
let retryTimer = null;
let drawTimer = null;
let replaceEvents = false;

/* Messages come in bursts, which are drawn together. */
function scheduleDraw() {
  drawTimer ??= setTimeout(draw, 50);
}

function draw() {
  clearTimeout(drawTimer);
  drawTimer = null;
  drawLink();
  if (!status) {
    // Only the tables that came with the page are there.
    if (isLost) main.querySelector(".head").replaceWith(drawDisconnected(receivedAt));
    main.className = isLost ? "outdated" : "";
    return;
  }
  const now = (isLost ? receivedAt : Date.now()) - clockOffsetMs;
  morph(main, h("main", {id: "main", tabindex: "-1", class: isLost && "outdated"},
    isLost ? drawDisconnected(receivedAt) : drawClusterHeadline(status, now),
    drawCards("Open incidents", "incident", status, now, Infinity), drawCards("Problems", "problem", status, now),
    drawCards("Repeated faults", "repetition", status, now), drawAlerts(status),
    drawCards("Configuration", "notice", status, now), markOutdated("/traffic", drawTraffic(traffic, pastIncidents, now)),
    markOutdated("/traffic", drawKeys(traffic)), drawGroups(status), drawRouters(status), drawNodes(status), markOutdated("/npus", drawNpus(npus)),
    markOutdated("/traffic", drawFailedRequests(traffic)),
    drawAvailability(availability, windowSeconds), drawSinglePoints(status),
    drawComponents(status, now), drawHistory(pastIncidents, timelines, now), drawCache(cache),
    drawRouter(status.router), drawEvents(events)));
  drawTitle(isLost ? "unknown" : status.service.state);
}

function drawTitle(state) {
  document.title = [describeServingState(state), status.cluster, status.node].join(" · ");
}

function markOutdated(path, section) {
  if (section && outdated.has(path)) {
    section.classList.add("outdated");
    const silent = outdated.get(path);
    const names = silent.length > MAX_LISTED_NODES ? t("{0} nodes", silent.length) : silent.join(comma());
    section.firstChild.append(bracket(names ? t("outdated: {0} does not respond", names) : t("outdated")));
  }
  return section;
}

function drawLink() {
  link.textContent = t(isLost ? "connection lost, reconnecting" : status ? "live" : "connecting");
  link.className = "link" + (isLost ? " bad" : "");
}

async function fetchJson(path) {
  const controller = new AbortController();
  setTimeout(() => controller.abort(), SILENCE_LIMIT_MS);
  const response = await fetch(`${path}${path.includes("?") ? "&" : "?"}lang=${lang}`, {signal: controller.signal});
  if (!response.ok) throw new Error(response.statusText);
  return response.json();
}

/* Returns the last value again if the request fails. It also does for some time if a node has stopped responding,
   because figures without its share would look like a drop. */
async function refresh(path, last) {
  try {
    const value = await fetchJson(path);
    const silent = last ? Object.keys(value.missing_nodes).filter((node) => !Object.hasOwn(last.missing_nodes, node)) : [];
    if (silent.length && Date.now() - loadedAt.get(path) < MAX_HELD_MS) {
      outdated.set(path, silent);
      return last;
    }
    outdated.delete(path);
    loadedAt.set(path, Date.now());
    return value;
  } catch {
    outdated.set(path, []);
    return last;
  }
}

/* Loads the list of incidents, and the timelines that the reader has opened. */
async function loadHistory() {
  if (!isHistoryOutdated || isHistoryLoading || isLost) return;
  [isHistoryOutdated, isHistoryLoading] = [false, true];
  try {
    pastIncidents = await fetchJson("/incidents?cards=1");
    const loaded = new Map();
    for (const {dataset: {incident}} of main.querySelectorAll(".past[open]")) {
      loaded.set(incident, (await fetchJson("/incidents?name=" + encodeURIComponent(incident))).timeline);
    }
    timelines = loaded;
  } catch {
    isHistoryOutdated = true;
  }
  isHistoryLoading = false;
  scheduleDraw();
}

async function loadAvailability() {
  if (Date.now() < availabilityDueAt || !status || isLost) return;
  availabilityDueAt = Date.now() + AVAILABILITY_PERIOD_MS;
  const [requested, requestedLang] = [windowSeconds, lang];
  const since = Math.max(0, Math.floor((Date.now() - clockOffsetMs) / 1000) - requested);
  try {
    const report = await fetchJson("/availability?since=" + since);
    if (requested === windowSeconds && requestedLang === lang) availability = report;
  } catch {
    availabilityDueAt = 0;
  }
  scheduleDraw();
}

async function loadTraffic() {
  if (Date.now() < trafficDueAt || !status || isLost) return;
  trafficDueAt = Date.now() + TRAFFIC_PERIOD_MS;
  traffic = await refresh("/traffic", traffic);
  scheduleDraw();
}

async function loadNpus() {
  if (Date.now() < npusDueAt || !status || isLost) return;
  npusDueAt = Date.now() + NPU_PERIOD_MS;
  npus = await refresh("/npus", npus);
  scheduleDraw();
}

/* Of a hidden tab, only the title can be seen. */
async function loadTitle() {
  if (Date.now() < titleDueAt || !status) return;
  titleDueAt = Date.now() + TITLE_PERIOD_MS;
  const state = await fetchJson("/status").then(({service}) => service.state, () => "unknown");
  if (document.hidden) drawTitle(state);
}

function announceChanges(before, after) {
  if (!before) return;
  const changes = Object.entries(after.components).filter(([name, c]) => before.components[name]?.state !== c.state)
    .map(([name, c]) => name + colon() + t(c.state));
  if (isLost || before.service.state !== after.service.state) changes.unshift(describeServingState(after.service.state));
  if (changes.length) announcement.textContent = changes.join("; ");
}

/* A machine that loses power does not close its connections. */
function expectStatus() {
  clearTimeout(silenceTimer);
  silenceTimer = setTimeout(reconnect, SILENCE_LIMIT_MS);
}

/* A browser has only six connections to a server, so a hidden tab keeps no stream. */
function connect() {
  clearTimeout(silenceTimer);
  clearTimeout(retryTimer);
  source?.close();
  if (document.hidden) return;
  expectStatus();
  source = new EventSource("/stream?lang=" + lang);
  const receive = (handle) => (message) => {
    handle(JSON.parse(message.data));
    scheduleDraw();
  };
  source.onopen = () => { replaceEvents = isHistoryOutdated = true; };
  source.addEventListener("status", receive((next) => {
    clockOffsetMs = Date.now() - new Date(next.at).getTime();
    announceChanges(status, next);
    status = next;
    receivedAt = Date.now();
    isLost = false;
    retryDelayMs = 1000;
    expectStatus();
  }));
  source.addEventListener("cache", receive((next) => { cache = next; }));
  source.addEventListener("message", receive((event) => {
    // A new stream repeats the latest events. Their numbers start at 1 again if the daemon has lost its files.
    events = [event, ...(replaceEvents ? [] : events)].slice(0, MAX_EVENTS);
    replaceEvents = false;
    if (event.incident || main.querySelector(".past[open]")) isHistoryOutdated = true;
    if (event.type === "headline-changed") availabilityDueAt = 0;
  }));
  source.onerror = reconnect;
}

/* The browser's own reconnect gives up if a request is rejected once. */
function reconnect() {
  if (!isLost) announcement.textContent = t("connection lost, reconnecting");
  isLost = true;
  draw();
  clearTimeout(silenceTimer);
  source?.close();
  clearTimeout(retryTimer);
  retryTimer = setTimeout(connect, retryDelayMs * (1 + Math.random() / 2));
  retryDelayMs = Math.min(retryDelayMs * 2, 15000);
}

/* The daemon sends its messages in the language, so everything is loaded again. */
function setLanguage(next) {
  lang = next;
  availabilityDueAt = trafficDueAt = npusDueAt = 0;
  document.documentElement.lang = lang === "zh" ? "zh-CN" : "en";
  button.textContent = lang === "zh" ? "English" : "中文";
  button.lang = lang === "zh" ? "en" : "zh-CN";
  document.getElementById("skip").textContent = t("Skip to content");
  draw();
  connect();
}

function readLanguage() {
  try { return localStorage.getItem("yrnode.lang"); } catch { return null; }
}

button.hidden = false;
button.addEventListener("click", () => {
  setLanguage(lang === "zh" ? "en" : "zh");
  try { localStorage.setItem("yrnode.lang", lang); } catch { /* not available in a private window */ }
});
main.addEventListener("toggle", ({target}) => {
  if (target.matches(".past[open]")) isHistoryOutdated = true;
  loadHistory();
}, true);
main.addEventListener("click", ({target}) => {
  if (!target.dataset.window) return;
  [windowSeconds, availabilityDueAt] = [Number(target.dataset.window), 0];
  loadAvailability();
});
document.addEventListener("visibilitychange", () => {
  // Until the stream has a new status, the page must not pass for live.
  if (!document.hidden && Date.now() - receivedAt > SILENCE_LIMIT_MS) isLost = true;
  draw();
  connect();
});
setInterval(() => {
  if (document.hidden) {
    loadTitle();
    return;
  }
  // Timers do not run while a phone or a laptop sleeps.
  if (!isLost && Date.now() - receivedAt > SILENCE_LIMIT_MS) reconnect();
  draw();
  loadHistory();
  loadAvailability();
  loadTraffic();
  loadNpus();
}, 1000);
setLanguage(readLanguage() ?? (navigator.language.toLowerCase().startsWith("zh") ? "zh" : "en"));
