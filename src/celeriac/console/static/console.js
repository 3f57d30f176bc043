// Live updates, local times, narrow layouts, row selection and the keyboard. The pages also work without this script.
(() => {
  "use strict";
  const REFRESH_MS = 2000;
  const REQUEST_TIMEOUT_MS = 12000;
  const AIMING_MS = 3000;
  const CONTROLS = "a[href], button, summary, input, select, textarea, [tabindex]";
  const page = document.getElementById("page");
  const all = (selector, root = document) => [...root.querySelectorAll(selector)];
  const create = (tag, properties) => Object.assign(document.createElement(tag), properties);
  const isShown = (element) => element.getClientRects().length > 0;

  // The server interprets typed times in this zone.
  const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  document.cookie = `celeriac_zone=${encodeURIComponent(zone)}; Path=/; SameSite=Lax`;

  const twoDigits = (number) => String(number).padStart(2, "0");
  const clock = (at) => [at.getHours(), at.getMinutes(), at.getSeconds()].map(twoDigits).join(":");
  const day = (at) => [at.getFullYear(), at.getMonth() + 1, at.getDate()].map(twoDigits).join("-");

  const duration = (seconds) => {
    const whole = Math.floor(seconds);
    if (whole < 60) return `${whole}s`;
    if (whole < 3600) return `${Math.floor(whole / 60)}m ${whole % 60}s`;
    if (whole < 86400) return `${Math.floor(whole / 3600)}h ${Math.floor((whole % 3600) / 60)}m`;
    return `${Math.floor(whole / 86400)}d ${Math.floor((whole % 86400) / 3600)}h`;
  };

  const formatTimes = () => {
    const now = new Date();
    for (const element of all("time[data-format]")) {
      const at = new Date(element.dateTime);
      const elapsed = (now - at) / 1000;
      let text = day(at) === day(now) ? clock(at) : `${day(at)} ${clock(at).slice(0, 5)}`;
      if (element.dataset.format === "relative") text = elapsed >= 0 ? `${duration(elapsed)} ago` : `in ${duration(-elapsed)}`;
      if (element.textContent !== text) element.textContent = text;
      element.title = `${day(at)} ${clock(at)} ${zone}`;
    }
  };

  // Browsers do not break a line at a dot or an underscore. Unlike a zero-width space, <wbr> is not copied.
  const allowBreaksInNames = (root) => {
    const walker = document.createTreeWalker(root, NodeFilter.SHOW_TEXT);
    const texts = [];
    while (walker.nextNode()) if (/\S{21}/.test(walker.currentNode.data)) texts.push(walker.currentNode);
    for (const text of texts.filter((each) => !each.parentElement.closest("textarea, select, svg"))) {
      const parts = text.data.replace(/\S{21,}/g, (name) => name.replace(/(\w[._/@(=])(?=[a-z'"])/gi, "$1\0")).split("\0");
      if (parts.length === 1) continue;
      // One element, so that a flex or grid container still has one item.
      const span = create("span");
      for (const part of parts) span.append(...(span.firstChild ? [create("wbr")] : []), part);
      text.replaceWith(span);
    }
  };

  // A phone has room for two columns. With more, each name gets a whole line, and the other cells follow with labels.
  const stack = (table) => {
    const headings = all("thead th", table);
    if (headings.filter((heading) => !heading.matches(".wide")).length <= 2) return;
    table.classList.add("stacked");
    for (const cell of all("tbody td:not(.pick)", table)) {
      const label = headings[cell.cellIndex]?.textContent ?? "";
      const isClear = label === "State" || cell.textContent.startsWith(label) || cell.querySelector(".row, .button, svg");
      if (cell.matches(".any, .name")) cell.classList.add("whole");
      else if (!isClear) cell.dataset.label = label;
    }
  };

  // An element's name, which stays the same when a live update changes the counts in it.
  const nameOf = (element, text) => `${element.parentElement.closest("[id]").id}/${text.replace(/[^a-z]+/gi, "")}`;

  // A phone shows the start of a long list. Of steps and events, it also shows those that failed and the latest.
  const rowsShown = new Map();
  const rowsAtOnce = (list) => (list.matches(".problems") ? 3 : 10);
  const fold = (list) => {
    const limit = rowsShown.get(list.id) ?? rowsAtOnce(list);
    const rows = [...(list.tBodies?.[0] ?? list).children];
    const isSequence = list.matches("ol, #steps, .waterfall");
    const failed = isSequence ? rows.filter((row) => row.querySelector(".bad")).slice(-3) : [];
    const kept = new Set([...rows.slice(0, limit), ...failed, ...(isSequence ? rows.slice(-3) : [])]);
    for (const row of rows) row.classList.toggle("folded", !kept.has(row));
    if (list.nextElementSibling?.matches(".unfold")) list.nextElementSibling.remove();
    const left = rows.length - kept.size;
    if (!left) return;
    const textContent = left > rowsAtOnce(list) ? `Show more (${left} hidden)` : `Show ${left} more`;
    list.after(create("button", { id: `${list.id}/more`, type: "button", className: "unfold narrow", textContent }));
  };

  const unfold = (list) => {
    const next = list.querySelector(".folded");
    rowsShown.set(list.id, (rowsShown.get(list.id) ?? rowsAtOnce(list)) + rowsAtOnce(list));
    fold(list);
    (next.querySelector("a[href]") ?? Object.assign(next, { tabIndex: -1 })).focus();
  };

  // Applied to the page, and to each update before it is merged in. An update keeps the elements that have an id.
  const enhance = (main) => {
    const lists = all("table, ol, .problems", main);
    const names = new Set();
    for (const element of [...lists, ...all("details", main)].filter((each) => !each.id)) {
      element.id = nameOf(element, element.querySelector(":scope > :is(thead, summary)")?.textContent ?? element.className);
      while (names.has(element.id)) element.id += "+";
      names.add(element.id);
    }
    all("table", main).forEach(stack);
    lists.forEach(fold);
    allowBreaksInNames(main);
  };

  let pointerMovedAt = 0;
  let keyPressedAt = 0;
  document.addEventListener("pointermove", () => { pointerMovedAt = Date.now(); });

  // An update must not change what the user is about to submit, click or copy.
  const isInteracting = () => {
    if (page.querySelector(".confirm[open], input[type=checkbox]:checked")) return true;
    if (page.querySelector("td:hover :is(button, summary, input)") && Date.now() - pointerMovedAt < AIMING_MS) return true;
    if (page.querySelector("td :focus-visible") && Date.now() - keyPressedAt < AIMING_MS) return true;
    const selection = document.getSelection();
    if (selection && !selection.isCollapsed && page.contains(selection.anchorNode)) return true;
    const fields = all("input:not([type=checkbox]), textarea", page);
    return fields.some((field) => field.value !== field.defaultValue && !field.closest(".confirm"));
  };

  const purposeOf = (control) => {
    const target = control.getAttribute("href") ?? control.form?.getAttribute("action") ?? "";
    return control.id || `${nameOf(control, control.matches("button, summary") ? control.textContent : control.tagName)} ${target}`;
  };

  // Rows that are sorted by their activity would otherwise move while the user is reading. New rows come first.
  const keepOrder = (main) => {
    const places = new Map(all("[data-steady] > tr[id]", page).map((row, index) => [row.id, index]));
    const placeOf = (row) => places.get(row.id) ?? -1;
    for (const body of all("[data-steady]", main)) body.append(...[...body.rows].sort((a, b) => placeOf(a) - placeOf(b)));
  };

  // Merging can remove the focused element, or reuse it for another link or action.
  const merge = async (text) => {
    const update = create("template", { innerHTML: text });
    keepOrder(update.content);
    enhance(update.content.querySelector("main"));
    const focused = page.contains(document.activeElement) ? document.activeElement : null;
    const purpose = focused && purposeOf(focused);
    await htmx.swap({ text: update.innerHTML, target: page, sourceElement: page, swap: "innerMorph" });
    if (!focused || (document.activeElement === focused && purposeOf(focused) === purpose)) return;
    const successor = all(CONTROLS, page).find((control) => purposeOf(control) === purpose);
    successor?.closest(".folded")?.classList.remove("folded");
    (successor ?? document.getElementById("main")).focus({ preventScroll: true });
  };

  const offline = document.getElementById("offline");
  let updatedAt = new Date();

  // Each refresh is an independent request for the whole page, so a failed one cannot affect the next.
  const refresh = async () => {
    try {
      const response = await fetch(location.href, {
        headers: { Accept: "text/html", "X-Celeriac-Refresh": "1" },
        redirect: "manual",
        signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
      });
      const text = await response.text();
      // A proxy's error page or a login page is not a console page.
      const isPage = text.trimStart().startsWith("<nav");
      if (!isPage && (response.type === "opaqueredirect" || [401, 403].includes(response.status))) {
        const link = create("a", { href: location.pathname + location.search, className: "link", textContent: "Sign in again" });
        offline.replaceChildren(`You are signed out. This page shows data from ${clock(updatedAt)}. `, link);
        offline.hidden = false;
        return;
      }
      if (!isPage) throw new Error(`HTTP ${response.status}`);
      offline.hidden = true;
      if (isInteracting()) return;
      await merge(text);
      updatedAt = new Date();
      formatTimes();
      document.dispatchEvent(new Event("celeriac:refreshed"));
    } catch {
      offline.textContent = `Connection lost. This page shows data from ${clock(updatedAt)}. Retrying…`;
      offline.hidden = false;
    }
  };

  const poll = async () => {
    if (!document.hidden) await refresh();
    setTimeout(poll, REFRESH_MS);
  };

  const countSelected = () => {
    for (const label of all("[data-selected]")) {
      const count = all(`input[data-kind=${label.dataset.selected}]:checked`).length;
      label.textContent = count === 1 ? "1 task" : `${count} tasks`;
      label.closest("button").disabled = count === 0;
    }
  };

  document.addEventListener("change", ({ target }) => {
    if (target.matches("[data-select-all]")) for (const box of all("input[name=ids]").filter(isShown)) box.checked = target.checked;
    countSelected();
  });

  const closeForms = (except) => {
    for (const form of all(".confirm[open]")) if (!form.contains(except)) form.open = false;
  };

  document.addEventListener("click", ({ target }) => {
    if (!target.matches("input[type=checkbox]")) closeForms(target);
    if (target.matches(".unfold")) unfold(target.previousElementSibling);
    countSelected();
  });

  // An open form would cover the controls that follow it.
  document.addEventListener("keyup", ({ key, target }) => { if (key === "Tab") closeForms(target); });

  // The browser matches suggestions against the whole field, so each one repeats the words before the last.
  const suggestions = document.body.appendChild(create("datalist", { id: "suggestions" }));
  const suggest = ({ target }) => {
    if (!target.dataset?.suggestions) return;
    const [, before, word] = target.value.match(/^(.*?)(\S*)$/);
    const [, name = "", typed] = word.toLowerCase().match(/^(\w+:)?(.*)$/);
    const fits = (term) => (word ? term.startsWith(name) && term.slice(name.length).toLowerCase().includes(typed) : term.endsWith(":"));
    const terms = JSON.parse(target.dataset.suggestions).filter((term) => term !== word && fits(term));
    suggestions.replaceChildren(...terms.slice(0, 20).map((term) => new Option(before + term)));
  };
  document.addEventListener("input", suggest);
  document.addEventListener("focusin", suggest);

  const focusRow = (offset) => {
    const links = all("main tbody tr").filter(isShown).map((row) => row.querySelector("a[href]")).filter(Boolean);
    const current = links.findIndex((link) => link.closest("tr").contains(document.activeElement));
    const first = offset > 0 ? 0 : links.length - 1;
    links[current < 0 ? first : Math.min(Math.max(current + offset, 0), links.length - 1)]?.focus();
  };

  document.addEventListener("keydown", (event) => {
    keyPressedAt = Date.now();
    const field = event.target.closest("input:not([type=checkbox]), textarea, select");
    if (event.key === "Escape") {
      const opener = page.querySelector(".confirm[open] > summary");
      closeForms(null);
      if (opener) opener.focus();
      else field?.blur();
    }
    if (field || event.ctrlKey || event.metaKey || event.altKey) return;
    const help = document.getElementById("keys");
    if (event.key !== "?" && (help.open || event.target.closest(".confirm[open]"))) return;
    if (event.key === "/") {
      const search = document.querySelector("[data-key='/']");
      if (search) search.focus();
      else location.assign(document.querySelector("nav a[data-page='tasks']").href);
    } else if (event.key === "j") focusRow(1);
    else if (event.key === "k") focusRow(-1);
    else if (event.key === "?") help.open ? help.close() : help.showModal();
    else return;
    event.preventDefault();
  });

  // A long workflow scrolls sideways.
  const graph = page.querySelector(".graph");
  const step = (graph?.querySelector("rect.bad") ?? graph?.querySelector("rect.late"))?.getBoundingClientRect();
  if (step) graph.scrollLeft = step.right + 40 - graph.getBoundingClientRect().right;

  // A rejected form has come back at the address of its action, and may be inside a closed section.
  if (document.body.dataset.address) {
    history.replaceState(null, "", document.body.dataset.address);
    for (const section of all("details:has(.confirm[open])")) section.open = true;
  }

  // The server acts once on the forms of one page id, so live updates must not change it. After the Back button, a
  // click is a new request, so the page gets a new id.
  const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");
  let pageId = randomId();
  addEventListener("pageshow", ({ persisted }) => { if (persisted) pageId = randomId(); });
  document.addEventListener("submit", ({ target }) => {
    if (target.elements._once) target.elements._once.value = pageId;
  });

  // The second click of a double click may land on the page that the first has loaded. See also console.css.
  document.addEventListener("click", (event) => {
    if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
  });

  enhance(document.getElementById("main"));
  formatTimes();
  setInterval(formatTimes, 1000);
  if (document.body.hasAttribute("data-live")) setTimeout(poll, REFRESH_MS);
})();
