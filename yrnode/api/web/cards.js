/* Lays out the cards of api/cards.py: incidents, problems, repeated faults and notices. */
const MAX_LISTED_CARDS = 5;
const selectLines = (card, ...roles) => card.lines.filter((line) => roles.includes(line.role));
const makeAnchor = (heading) => heading.toLowerCase().replace(/[^\p{L}\p{N}_ -]/gu, "").replaceAll(" ", "-");
const drawDetail = (text) => h("p", {class: "soft"}, text);

function drawField(label, ...content) {
  return content[0] ? [h("dt", {}, label), h("dd", {}, content)] : null;
}

function drawCardLine({role, label, text, at, details}, now) {
  switch (role) {
    case "detail": return drawDetail(text);
    case "pattern": return h("p", {}, label + colon() + text);
    case "since": return drawField(label, text || drawTime(at), " · ", drawAge(at, now));
    case "fact": case "field": return drawField(label, text || (at && drawTime(at)), ...details.map(drawDetail));
    case "estimate": return drawField(label, text, ...details.map(bracket));
    case "advice": return h("p", {}, text);
    case "commands": return [label && h("p", {class: "soft"}, t("only on {0}", label) + colon()),
      ...details.map((command) => h("code", {class: "mono"}, command))];
    case "runbook": return h("p", {class: "soft"}, label + colon(),
      h("a", {href: `runbook?lang=${lang}#${makeAnchor(text)}`}, text));
    default: return h("p", {class: "soft"}, label && label + colon(), text);
  }
}

/* All but the title. `fields`: further ones. */
function drawCardBody(card, now, ...fields) {
  const draw = (...roles) => selectLines(card, ...roles).map((line) => drawCardLine(line, now));
  const facts = [...draw("since", "fact", "field", "estimate"), ...fields];
  const advice = draw("more", "advice", "commands", "runbook");
  const hasAdvice = selectLines(card, "advice").length > 0;
  return [...draw("detail", "pattern"), facts.length ? h("dl", {}, facts) : null,
    hasAdvice ? h("div", {class: "advice" + (card.level === "bad" ? " needed" : "")}, advice) : advice.flat()];
}

function drawCard(card, now) {
  const name = card.kind === "incident" && card.name;
  return h("li", {class: `card ${card.kind} ${card.level}`.trim(), "data-key": name},
    h("h3", {}, name && [h("span", {class: "tag mono"}, name), " "], card.title), drawCardBody(card, now));
}

/* The section for the cards of one kind. */
function drawCards(title, kind, {cards}, now, maxListed = MAX_LISTED_CARDS) {
  const drawn = cards[lang].filter((card) => card.kind === kind).map((card) => drawCard(card, now));
  if (!drawn.length) return null;
  const more = drawn.splice(maxListed);
  return drawSection(title, h("ul", {}, drawn),
    more.length ? h("details", {}, h("summary", {}, t("{0} more", more.length)), h("ul", {}, more)) : null);
}
