// Sphinx ranks by single words, so it does not find `keep-state` or `Raft.open` as one name.
document.addEventListener("DOMContentLoaded", () => {
  if (typeof Scorer === "undefined") return;
  // A page that is opened as a file cannot load excerpts of the others.
  DOCUMENTATION_OPTIONS.SHOW_SEARCH_SUMMARY = location.protocol !== "file:";
  // Several modules can export a name, but only one of them has its description.
  const MODULE = /^raftify\.([a-z_]+\.)*(?=\w)/;
  const endsWith = (name, end) => [" ", "."].some((before) => ` ${name}`.endsWith(before + end));

  // Returns how exactly `name` is the name in the query: 0 if it is another one.
  function exactness(name, query) {
    const matches = [
      name.toLowerCase().endsWith(query.toLowerCase()) && query.includes("."), // `admin.inspect`
      endsWith(name.toLowerCase(), query.toLowerCase()),
      endsWith(name, query.replace(MODULE, "")),
      endsWith(name, query),
    ];
    return matches.lastIndexOf(true) + 1;
  }

  const search = Search.query;
  Search.query = (text) => {
    const query = text.trim().replace(/\s+/g, " ").replace(/\(\)$/, "");
    Scorer.score = ([page, name, , , score, , kind]) => {
      const level = kind === "object" ? exactness(name, query) : 0;
      // Of several such names, the shortest path is the usual one: asyncio before `blocking`.
      const length = 100 * name.split(".").length + name.replace("Abstract", "").length;
      if (level) return 10000 * level - length;
      // The many options and variables come last, unless the reader searches for a variable.
      if (name.startsWith("RAFTIFY_")) return /raftify_/i.test(query) ? score + 10 : 0;
      if (name.includes(" --")) return 0;
      // So do the pages for the developers of raftify.
      if (page.startsWith("internals/")) return score - 3;
      // For Sphinx, a word in any heading counts as much as one in the title of the page.
      return score + (kind === "text" && name.toLowerCase().includes(query.toLowerCase()));
    };
    search(query.replace(MODULE, ""));
  };
});
