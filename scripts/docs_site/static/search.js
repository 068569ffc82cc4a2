document.addEventListener("DOMContentLoaded", () => {
  if (typeof Scorer === "undefined") return;
  // A page that is opened as a file cannot load excerpts of the others.
  DOCUMENTATION_OPTIONS.SHOW_SEARCH_SUMMARY = location.protocol !== "file:";
  // Pages for the developers of raftify come last.
  const bonus = { internals: -3 };
  Scorer.score = ([page, , , , score]) => score + (bonus[page.split("/")[0]] ?? 0);
});
