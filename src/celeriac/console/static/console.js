// Live updates, local times, row selection and keyboard shortcuts. The pages also work without this script.
(() => {
  "use strict";
  const REFRESH_MS = 2000;
  const REQUEST_TIMEOUT_MS = 12000;
  const page = document.getElementById("page");
  const all = (selector) => [...document.querySelectorAll(selector)];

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

  let pointerMovedAt = 0;
  document.addEventListener("pointermove", () => { pointerMovedAt = Date.now(); });

  // An update must not change what the user is about to submit, click or copy.
  const isInteracting = () => {
    if (page.querySelector(".confirm[open], input[type=checkbox]:checked")) return true;
    if (page.querySelector("td:hover :is(button, summary, input)") && Date.now() - pointerMovedAt < 3000) return true;
    const selection = document.getSelection();
    if (selection && !selection.isCollapsed && page.contains(selection.anchorNode)) return true;
    return all("#page input:not([type=checkbox]), #page textarea").some((field) => field.value !== field.defaultValue);
  };

  const offline = document.getElementById("offline");
  let updatedAt = new Date();

  // Each refresh is an independent request for the whole page, so a failed one cannot affect the next.
  const refresh = async () => {
    try {
      const response = await fetch(location.href, {
        headers: { Accept: "text/html", "X-Celeriac-Refresh": "1" },
        redirect: "error",
        signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
      });
      const text = await response.text();
      // A proxy's error page or a login page is not a console page.
      if (!text.trimStart().startsWith("<nav")) throw new Error(`HTTP ${response.status}`);
      offline.hidden = true;
      if (isInteracting()) return;
      await htmx.swap({ text, target: page, sourceElement: page, swap: "innerMorph" });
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
    if (target.matches("[data-select-all]")) for (const box of all("input[name=ids]")) box.checked = target.checked;
    countSelected();
  });

  const closeForms = (except) => {
    for (const form of all(".confirm[open]")) if (!form.contains(except)) form.open = false;
  };

  document.addEventListener("click", ({ target }) => {
    if (!target.matches("input[type=checkbox]")) closeForms(target);
    countSelected();
  });

  // The browser matches suggestions against the whole field, so each one repeats the words before the last.
  const suggestions = document.body.appendChild(Object.assign(document.createElement("datalist"), { id: "suggestions" }));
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
    const links = all("main tbody tr").map((row) => row.querySelector("a")).filter(Boolean);
    const current = links.findIndex((link) => link.closest("tr").contains(document.activeElement));
    const first = offset > 0 ? 0 : links.length - 1;
    links[current < 0 ? first : Math.min(Math.max(current + offset, 0), links.length - 1)]?.focus();
  };

  document.addEventListener("keydown", (event) => {
    const field = event.target.closest("input, textarea, select");
    if (event.key === "Escape") {
      field?.blur();
      closeForms(null);
    }
    if (field || event.ctrlKey || event.metaKey || event.altKey) return;
    const help = document.getElementById("keys");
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

  // In a narrow window, the menu and the tabs scroll sideways.
  for (const current of all("nav [aria-current], .tabs [aria-current]")) {
    const strip = current.closest("nav, .tabs");
    strip.scrollLeft = current.offsetLeft - (strip.clientWidth - current.offsetWidth) / 2;
  }

  formatTimes();
  setInterval(formatTimes, 1000);
  if (document.body.hasAttribute("data-live")) setTimeout(poll, REFRESH_MS);
})();
