// Returns what is wrong with the page at the current width: its layout and, with `runsAxe`, its accessibility.
async ({ runsAxe }) => {
  const MAX_LIST_PX = 2000;
  const MAX_PAGE_PX = 4000;
  const faults = [];
  const isPhone = innerWidth <= 390;
  const shown = (selector) => [...document.querySelectorAll(selector)].filter((element) => element.checkVisibility());
  const describe = (element) => element.outerHTML.slice(0, 160);
  // Charts follow a resize in the next frame.
  await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));

  if (isPhone) {
    const height = document.documentElement.scrollHeight;
    if (innerWidth === 390 && height > MAX_PAGE_PX) faults.push(`the page is ${height} px tall`);
    for (const list of shown("main :is(table, ol, ul, dl, pre)")) {
      if (list.offsetHeight > MAX_LIST_PX) faults.push(`${list.offsetHeight} px tall: ${describe(list)}`);
    }
    // An approver must see what the task will do.
    const mayCutArguments = !document.querySelector("h1").textContent.startsWith("Approvals");
    for (const cell of shown("td, td > div").filter((each) => /endpoint/.test(each.textContent) && !each.querySelector("div"))) {
      if (mayCutArguments && cell.offsetHeight > 3 * parseFloat(getComputedStyle(cell).lineHeight)) faults.push(`long arguments: ${describe(cell)}`);
    }
  }

  // The remaining checks include folded content and one confirmation.
  const closed = [...document.querySelectorAll("details:not([open], .confirm)"), ...shown(".confirm").slice(0, 1)];
  for (const details of closed) details.open = true;

  if (shown("nav a").length !== document.querySelectorAll("nav a").length) faults.push("part of the menu is hidden");
  if (document.documentElement.scrollWidth > innerWidth) faults.push("the page scrolls sideways");
  const outside = shown(isPhone ? "#page :not(.unseen, wbr)" : "nav a, .confirm > form").filter((element) => {
    const { left, right } = element.getBoundingClientRect();
    return left < 0 || right > innerWidth + 1;
  });
  if (outside.length) faults.push(`cut off: ${describe(outside.at(-1))}`);

  const texts = document.createTreeWalker(document.getElementById("page"), NodeFilter.SHOW_TEXT);
  const range = document.createRange();
  while (texts.nextNode()) {
    const text = texts.currentNode;
    if (!text.parentElement.checkVisibility()) continue;
    // A longer run of letters and digits is an id, not a word.
    for (const word of text.data.matchAll(/(?<![a-z\d])[a-z\d]{2,24}(?![a-z\d])/gi)) {
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      const lines = new Set([...range.getClientRects()].filter((box) => box.width).map((box) => Math.round(box.top)));
      if (lines.size > 1) faults.push(`"${word[0]}" is broken: ${describe(text.parentElement)}`);
    }
  }

  if (runsAxe) {
    // Preloading copies stylesheets into inline styles, which the content security policy blocks.
    const { violations } = await axe.run({ resultTypes: ["violations"], preload: false });
    faults.push(...violations.map(({ id, nodes }) => `${id}: ${nodes[0].html.slice(0, 160)} ${nodes[0].failureSummary}`));
  }
  for (const details of closed) details.open = false;
  return faults;
}
