// Columns of sentences are only one word wide on a phone. So site.css shows each row of such a
// table as a block, with the title of each column above its cell. A table of numbers keeps its
// columns, because the reader compares them.
document.addEventListener("DOMContentLoaded", () => {
  const SENTENCE_LENGTH = 30;
  for (const table of document.querySelectorAll("table.docutils")) {
    const cells = [...table.querySelectorAll("td")];
    const texts = cells.map((cell) => cell.textContent.trim());
    const numbers = texts.filter((text) => /^[\d.,]+( \S+)?$/.test(text));
    if (3 * numbers.length > texts.length) continue;
    if (texts.every((text) => text.length < SENTENCE_LENGTH)) continue;
    table.classList.add("sentences");
    const titles = table.tHead?.rows[0].cells ?? [];
    for (const cell of cells) cell.dataset.title = titles[cell.cellIndex]?.textContent.trim() ?? "";
  }
});
