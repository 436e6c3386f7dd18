/* Lists the sections that contain every keyword of the query. Matching headings and how-to guides come first. */

/* Other spellings and usual synonyms, by the manual's term. They are replaced in both the query and the text. */
const SYNONYMS = {
  "rollback": /\broll(s|ed|ing)?[ -]?backs?\b|\brevert\b/g,
  "failover": /\bfail(s|ed)?[ -]over\b/g,
  "high availability": /\bha\b|\bhigh(ly)?[ -]availab\w+/g,
  "virtual ip": /\bvip\b|\bfloating ip\b/g,
  "ttft": /\btime to (the )?first token\b/g,
  "tpot": /\btime per output token\b|\binter-token latency\b|\bitl\b/g,
  "offline": /\bair[ -]?gap(ped)?\b/g,
  "root cause": /\brca\b/g,
  "out of memory": /\boom\b/g,
  "kubernetes": /\bk8s\b/g,
  "backup": /\bback up\b/g,
  "shutdown": /\bshut down\b/g,
  "scale out": /\bscale[ -](up|out)\b/g,
  "scale in": /\bscale[ -](down|in)\b/g,
  "load balancing": /\bload[ -]balanc\w+/g,
  "not rejoin": /\bnot (return|come back)\b/g,
  "pd": /\bp\/d\b/g,
};

function normalize(text) {
  return Object.entries(SYNONYMS).reduce((result, [term, others]) => result.replace(others, term), text.toLowerCase());
}

addEventListener("DOMContentLoaded", () => {
  const results = document.getElementById("mkdocs-search-results");
  if (!results) return;
  const input = document.getElementById("mkdocs-search-query");
  const pages = new Map(INDEX.docs.map((entry) => [entry.location, entry.title]));
  const count = (text, word) => text.split(word).length - 1;
  const sections = INDEX.docs.filter(({location}) => location.includes("#")).map((entry) => ({
    entry,
    page: normalize(pages.get(entry.location.split("#")[0])),
    title: normalize(entry.title),
    text: normalize(entry.text),
  }));
  const create = (tag, properties) => Object.assign(document.createElement(tag), properties);

  function draw({location, title, text}, word) {
    const page = pages.get(location.split("#")[0]);
    const start = Math.max(0, text.toLowerCase().indexOf(word) - 60);
    const article = create("article");
    article.append(create("a", {href: location, textContent: page === title ? title : `${page}: ${title}`}),
      create("p", {textContent: `…${text.slice(start, start + 200)}…`}));
    return article;
  }

  /* A question finds the same as its keywords, and "rotation" also finds "rotate". */
  function listWords(query) {
    const words = normalize(query).split(/[\s,?"`…]+/).filter(Boolean);
    const keywords = words.filter((word) => !/^(an?|the|is|are|do|does|i|my|to|how|what|which|why)$/.test(word));
    return (keywords.length ? keywords : words).map((word) => word.replace(/^([a-z]{4,}?)(ies|ing|ions?|ed|ly|s)$/, "$1"));
  }

  function score({entry, page, title, text}, words, phrase) {
    const scoreWord = (word) => 10 * title.includes(word) + 3 * page.includes(word) + Math.min(5, count(text, word));
    const forPhrase = words.length > 1 ? 10 * title.includes(phrase) + 5 * text.includes(phrase) : 0;
    const forKind = 3 * /^(guides|runbook)/.test(entry.location) - 20 * /^(reference\/api|CHANGELOG)/.test(entry.location);
    return words.reduce((sum, word) => sum + scoreWord(word), forPhrase + forKind);
  }

  function search() {
    const words = listWords(input.value);
    const phrase = normalize(input.value).trim();
    const found = sections
      .filter(({page, title, text}) => words.length && words.every((word) => `${page} ${title} ${text}`.includes(word)))
      .map((section) => ({entry: section.entry, points: score(section, words, phrase)}))
      .sort((a, b) => b.points - a.points);
    results.replaceChildren(create("p", {textContent: `Sections found: ${found.length}`}),
      ...found.map(({entry}) => draw(entry, words[0])));
  }

  input.value = new URLSearchParams(window.location.search).get("q") ?? "";
  input.addEventListener("input", search);
  search();
});
