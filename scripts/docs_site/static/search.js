document.addEventListener("DOMContentLoaded", () => {
  if (typeof Scorer === "undefined") return;
  // A page that is opened as a file cannot load excerpts of the others.
  DOCUMENTATION_OPTIONS.SHOW_SEARCH_SUMMARY = location.protocol !== "file:";
  // Guides come first, and pages for the developers of raftify last.
  const bonus = { guide: 3, testing: -3, decisions: -3 };
  Scorer.score = ([page, , , , score]) => score + (bonus[page.split("/")[0]] ?? 0);
});
