document.addEventListener("DOMContentLoaded", () => {
  if (typeof Scorer === "undefined") return;
  // A page that is opened as a file cannot load excerpts of the others.
  DOCUMENTATION_OPTIONS.SHOW_SEARCH_SUMMARY = location.protocol !== "file:";
  // Pages for the developers of raftify come last.
  const bonus = { internals: -3 };
  // Each setting has a variable. These come last, too, unless the reader searches for a variable.
  const wantsVariable = /raftify_/i.test(new URLSearchParams(location.search).get("q"));
  Scorer.score = ([page, title, , , score]) => {
    if (title.startsWith("RAFTIFY_")) return wantsVariable ? score + 10 : 0;
    return score + (bonus[page.split("/")[0]] ?? 0);
  };
});
