// Keeps pages up to date, sorts tables, shows the values of charts and adds copy buttons. All pages work without this script.
"use strict";

(() => {
  const byId = (id) => document.getElementById(id);
  const CHART_RELOAD_MS = 10_000;
  // The node sends an event every two seconds. A frozen node keeps the connection open.
  const SILENCE_MS = 10_000;

  // The node has put the key into a cookie. Remove it from the address bar, where others could see or copy it.
  const address = new URL(location.href);
  if (address.searchParams.has("key")) {
    address.searchParams.delete("key");
    history.replaceState(null, "", address);
  }

  // ---- Copy buttons ----

  // Copies a command to the clipboard. The Clipboard API requires HTTPS, so use `execCommand`, which also works over
  // plain HTTP.
  const copy = (code) => {
    const selection = getSelection();
    selection.selectAllChildren(code);
    const done = document.execCommand("copy");
    selection.removeAllRanges();
    return done;
  };

  const offerCopies = (part) => {
    for (const button of part.querySelectorAll(".command button")) {
      const heading = (button.closest("section") ?? document.body).querySelector("h1, h2");
      button.setAttribute("aria-label", `Copy: ${heading.textContent}`);
      button.hidden = false;
    }
  };

  document.addEventListener("click", (event) => {
    const button = event.target.closest(".command button");
    if (!button) return;
    button.textContent = copy(button.parentNode.querySelector("code")) ? "Copied" : "Select and copy manually";
    setTimeout(() => (button.textContent = "Copy"), 2000);
  });

  offerCopies(document);

  // ---- Sorting ----

  // The sort column and direction that the user chose for each table, by table ID. The order is applied again after
  // each live update.
  const sortOrders = new Map();
  const collator = new Intl.Collator("en", { numeric: true });

  // Compares two table cells. A cell that shows a rounded value with a unit, such as "1.5 GiB", has the exact number in
  // `data-value`.
  const compareCells = (a, b) =>
    a.dataset.value && b.dataset.value ? a.dataset.value - b.dataset.value : collator.compare(a.textContent, b.textContent);

  const applySortOrder = (table) => {
    if (!sortOrders.has(table.id)) return;
    const { column, sign } = sortOrders.get(table.id);
    for (const heading of table.tHead.rows[0].cells) heading.removeAttribute("aria-sort");
    table.tHead.rows[0].cells[column].setAttribute("aria-sort", sign > 0 ? "ascending" : "descending");
    const [body] = table.tBodies;
    body.append(...[...body.rows].sort((a, b) => sign * compareCells(a.cells[column], b.cells[column])));
  };

  const offerSorting = (part) => {
    for (const table of part.querySelectorAll("table.sortable")) {
      for (const heading of table.tHead.rows[0].cells) {
        const button = document.createElement("button");
        button.id = `${table.id}-${heading.cellIndex}`;
        button.append(...heading.childNodes);
        heading.append(button);
      }
      applySortOrder(table);
    }
  };

  // The first click on a column heading sorts numbers in descending order and text in ascending order. The next click
  // reverses the order.
  document.addEventListener("click", (event) => {
    const heading = event.target.closest(".sortable thead th");
    if (!heading) return;
    const table = heading.closest("table");
    const before = sortOrders.get(table.id);
    const firstSign = heading.classList.contains("number") ? -1 : 1;
    sortOrders.set(table.id, { column: heading.cellIndex, sign: before?.column === heading.cellIndex ? -before.sign : firstSign });
    applySortOrder(table);
  });

  offerSorting(document);

  // ---- Charts ----

  // The index of the bar whose values the caption shows. A page has at most one chart.
  let selectedBar = null;

  const selectBar = (chart, index) => {
    const bars = chart.querySelectorAll("g");
    selectedBar = Math.max(0, Math.min(index, bars.length - 1));
    for (const [i, bar] of bars.entries()) bar.classList.toggle("selected", i === selectedBar);
    chart.querySelector("figcaption").textContent = bars[selectedBar].textContent;
  };

  document.addEventListener("pointerover", ({ target }) => {
    const bar = target.closest(".days g");
    if (bar) selectBar(bar.closest(".days"), [...bar.parentNode.querySelectorAll("g")].indexOf(bar));
  });

  document.addEventListener("focusin", ({ target }) => {
    if (target.matches(".days")) selectBar(target, selectedBar ?? Infinity);
  });

  document.addEventListener("keydown", (event) => {
    const index = { ArrowLeft: selectedBar - 1, ArrowRight: selectedBar + 1, Home: 0, End: Infinity }[event.key];
    if (index === undefined || event.altKey || !event.target.matches(".days")) return;
    event.preventDefault();
    selectBar(event.target, index);
  });

  // ---- Live updates ----

  const live = byId("live");
  const shown = new Map();
  let chartLoadedAt = Date.now();
  let source = null;
  let retry = 0;
  let updatedAt = Date.now();
  let ageTimer = 0;
  let isReloading = false;

  // Shows the connection state of the live updates. The text is set only if it changed, because screen readers announce
  // every update.
  const tellState = (text, state) => {
    if (live.textContent !== text) {
      live.textContent = text;
      live.className = state;
    }
  };

  // Replaces the site's state with a warning, because the page no longer knows that state.
  const showLoss = () => {
    const seconds = Math.round((Date.now() - updatedAt) / 1000);
    const age = seconds < 120 ? `${seconds} s` : seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
    byId("age").textContent = age;
    byId("lost").hidden = false;
    tellState("Disconnected, retrying", "off");
    clearTimeout(ageTimer);
    ageTimer = setTimeout(showLoss, 1000);
  };

  // Replaces a page section with new HTML. Assigning `innerHTML` is safe, because the node generates the markup and
  // escapes all untrusted text in it, as it does for the initial page.
  const replaceSection = (id, markup) => {
    const part = byId(id);
    const body = part?.querySelector(".body");
    if (!body || shown.get(id) === markup) return;
    const selection = getSelection();
    if (!selection.isCollapsed && body.contains(selection.anchorNode)) return;
    const active = body.contains(document.activeElement) ? document.activeElement : null;
    const scrolled = body.querySelector(".rows")?.scrollLeft;
    // The text of a problem can contain a duration, so its numbers do not identify it.
    const nameOf = (details) => details.firstChild.textContent.replace(/\d+ \w+/g, "");
    const opened = [...body.querySelectorAll("details[open]")].map(nameOf);
    const focused = active?.matches("summary") ? nameOf(active.parentNode) : null;
    shown.set(id, markup);
    body.innerHTML = markup;
    for (const details of body.querySelectorAll("details")) details.open = opened.includes(nameOf(details));
    part.hidden = markup === "";
    offerCopies(body);
    offerSorting(body);
    if (selectedBar !== null && body.querySelector(".days")) selectBar(body.querySelector(".days"), selectedBar);
    if (scrolled) body.querySelector(".rows")?.scrollTo({ left: scrolled });
    // Restore the keyboard focus: find the new version of the focused element by its text, ID or `href`.
    const same = active?.id ? `#${CSS.escape(active.id)}` : `[href="${CSS.escape(active?.getAttribute("href") ?? "")}"]`;
    const summary = [...body.querySelectorAll("summary")].find((it) => nameOf(it.parentNode) === focused);
    if (active) (summary ?? body.querySelector(same))?.focus({ preventScroll: true });
  };

  // Server-sent events contain only the sections of the Overview page, because the other pages have long tables. The
  // other pages fetch their own HTML again after each event.
  const reloadSections = async () => {
    if (isReloading) return;
    isReloading = true;
    // The node queries all its peers for the traffic chart, so most reloads leave the chart out.
    const skipsChart = byId("chart") && Date.now() - chartLoadedAt < CHART_RELOAD_MS;
    if (!skipsChart) chartLoadedAt = Date.now();
    const query = new URLSearchParams(location.search);
    if (skipsChart) query.set("span", "none");
    const html = await fetch(`${location.pathname}?${query}`.replace(/\?$/, "")).then((response) => (response.ok ? response.text() : "")).catch(() => "");
    isReloading = false;
    for (const body of new DOMParser().parseFromString(html, "text/html").querySelectorAll("section[id] > .body")) {
      replaceSection(body.parentNode.id, body.innerHTML);
    }
  };

  // A node that has too many event streams refuses further ones, but still responds.
  const checkNode = () => {
    const lastUpdate = updatedAt;
    fetch("/-/assets/icon.svg", { cache: "no-store", signal: AbortSignal.timeout(2000) }).then(
      () => updatedAt === lastUpdate && tellState("Disconnected, retrying", "off"),
      () => updatedAt === lastUpdate && showLoss(),
    );
  };

  // A connection to a machine that has lost power never fails, so a silent one is replaced.
  const awaitEvent = () => {
    clearTimeout(retry);
    retry = setTimeout(() => {
      checkNode();
      listen();
    }, SILENCE_MS);
  };

  const listen = () => {
    source?.close();
    awaitEvent();
    source = new EventSource("/-/api/events");
    source.onmessage = (message) => {
      const event = JSON.parse(message.data);
      if (document.querySelector("main.overview")) {
        for (const [id, markup] of Object.entries(event.sections)) replaceSection(id, markup);
      } else {
        reloadSections();
      }
      byId("up").textContent = event.up;
      if (shown.get("offline") !== event.offline) byId("offline").innerHTML = event.offline;
      shown.set("offline", event.offline);
      byId("offline").hidden = event.offline === "";
      updatedAt = Date.now();
      clearTimeout(ageTimer);
      byId("lost").hidden = true;
      tellState("Live", "on");
      awaitEvent();
    };
    source.onerror = checkNode;
  };

  if (live) {
    listen();
    // The node limits the number of open event streams, so close this page's stream while the browser tab is hidden.
    document.addEventListener("visibilitychange", () => {
      source.close();
      clearTimeout(retry);
      if (!document.hidden) listen();
    });
    addEventListener("pagehide", () => {
      source.close();
      clearTimeout(retry);
    });
  }
})();
