/* Lists the sections that contain every keyword of the query. Those with the words in their heading come first. */
addEventListener("DOMContentLoaded", () => {
  const results = document.getElementById("mkdocs-search-results");
  if (!results) return;
  const input = document.getElementById("mkdocs-search-query");
  const pages = new Map(INDEX.docs.map((entry) => [entry.location, entry.title]));
  const count = (text, word) => text.toLowerCase().split(word).length - 1;
  const create = (tag, properties) => Object.assign(document.createElement(tag), properties);

  function draw({location, title, text}, word) {
    const page = pages.get(location.split("#")[0]);
    const start = Math.max(0, text.toLowerCase().indexOf(word) - 60);
    const article = create("article");
    article.append(create("a", {href: location, textContent: page === title ? title : `${page}: ${title}`}),
      create("p", {textContent: `…${text.slice(start, start + 200)}…`}));
    return article;
  }

  /* A question finds the same as its keywords, and "starts" also finds "start". */
  function listWords(query) {
    const words = query.toLowerCase().split(/[\s,?"`…]+/).filter(Boolean);
    const keywords = words.filter((word) => !/^(an?|the|is|are|do|does|i|my|to|how|what|which|why)$/.test(word));
    return (keywords.length ? keywords : words).map((word) => word.replace(/^([a-z]{4,}?)(ies|ing|ed|s)$/, "$1"));
  }

  function search() {
    const words = listWords(input.value);
    const score = ({location, title, text}) => words.reduce(
      (sum, word) => sum + 10 * count(title, word) + Math.min(5, count(text, word)),
      location.startsWith("reference/api") ? -20 : 0);
    const found = INDEX.docs.filter(({location, title, text}) =>
      words.length && location.includes("#") && words.every((word) => count(`${title} ${text}`, word)));
    results.replaceChildren(create("p", {textContent: `Sections found: ${found.length}`}),
      ...found.sort((a, b) => score(b) - score(a)).map((entry) => draw(entry, words[0])));
  }

  input.value = new URLSearchParams(window.location.search).get("q") ?? "";
  input.addEventListener("input", search);
  search();
});
