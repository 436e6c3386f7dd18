/* Translates the daemon's messages by the templates of api/chinese_messages.py.

   A message is made of smaller ones, so the text of a placeholder is translated in turn. A part without a template is
   left out, and the reader can open the original. It may be another program's output, which must stay as it is. */
const PLACEHOLDERS = {
  message: ".+?", own: "[^;]+", name: "[^\\s;,()]+", number: "[\\d.?]+", names: "[^\\s;,()]+(?:, [^\\s;,()]+)*",
  component: "(?:rank|service)/[^\\s;,()]+|router|relay|worker|etcd|keepalived",
};
const OMITTED = "…";
const MAX_MESSAGE_LENGTH = 1000;
const MAX_KNOWN_TRANSLATIONS = 20000;
const TEMPLATES = Object.entries(MESSAGES_ZH).map(([english, chinese]) => {
  const parts = english.split(/\{(\w+)\}/);
  const source = parts.map((part, i) => (i % 2 ? `(${PLACEHOLDERS[part]})` : part.replace(/[.*+?^$()|[\]\\]/g, "\\$&")));
  return {pattern: new RegExp(`^${source.join("")}$`), kinds: parts.filter((_, i) => i % 2), chinese};
});
const translations = new Map();

/* Returns the Chinese text, and how many characters of the message it leaves out. */
function translateMessage(message) {
  if (translations.size > MAX_KNOWN_TRANSLATIONS) translations.clear();
  if (!translations.has(message)) translations.set(message, chooseTranslation(message));
  return translations.get(message);
}

function chooseTranslation(message) {
  if (Object.hasOwn(ZH, message)) return {text: ZH[message], missing: 0};
  let best = {text: OMITTED, missing: message.length};
  for (const {pattern, kinds, chinese} of message.length <= MAX_MESSAGE_LENGTH ? TEMPLATES : []) {
    const values = pattern.exec(message)?.slice(1);
    if (!values) continue;
    const parts = values.map((text, i) => (kinds[i] === "message" ? translateMessage(text) : {text, missing: 0}));
    const missing = parts.reduce((sum, part) => sum + part.missing, 0);
    if (missing < best.missing) best = {text: chinese.replace(/\{(\d)\}/g, (_, i) => parts[i].text), missing};
    if (!missing) return best;
  }
  const hasSentence = /[a-z]{2}/i.test(message) && /\s/.test(message) && !/\p{Script=Han}/u.test(message);
  return hasSentence ? best : {text: message, missing: 0};
}

/* Such as "router on a". */
const translateName = (name) => (lang === "zh" ? name.replace(/(.+) on (.+)/, "$2 上的 $1") : name);

function drawMessage(message, enclose = (text) => text) {
  if (!message || lang !== "zh") return message && enclose(message);
  const {text, missing} = translateMessage(message);
  if (!missing) return enclose(text);
  const original = h("details", {class: "original"}, h("summary", {}, t("original")), h("span", {lang: "en"}, message));
  return h("span", {}, /\p{Script=Han}/u.test(text) && enclose(text), original);
}
