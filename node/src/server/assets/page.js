// Keeps pages up to date, sorts tables, draws the live chart and adds copy buttons. All pages work without this script.
"use strict";

(() => {
  const byId = (id) => document.getElementById(id);
  const RETRY_MS = 15_000;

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

  // ---- Live updates ----

  const live = byId("live");
  const shown = new Map();
  const listeners = [];
  let source = null;
  let retry = 0;
  let isReloading = false;

  // Shows the connection state of the live updates. The text is set only if it changed, because screen readers announce
  // every update.
  const tellState = (text, state) => {
    if (live.textContent !== text) {
      live.textContent = text;
      live.className = state;
    }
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
    shown.set(id, markup);
    body.innerHTML = markup;
    part.hidden = markup === "";
    offerCopies(body);
    offerSorting(body);
    if (scrolled) body.querySelector(".rows")?.scrollTo({ left: scrolled });
    // Restore the keyboard focus: find the new version of the focused button or link by its ID or `href`.
    const same = active?.id ? `#${CSS.escape(active.id)}` : `[href="${CSS.escape(active?.getAttribute("href") ?? "")}"]`;
    if (active) body.querySelector(same)?.focus({ preventScroll: true });
  };

  // Server-sent events contain only the sections of the Overview page, because the other pages have long tables. The
  // other pages fetch their own HTML again after each event.
  const reloadSections = async () => {
    if (isReloading) return;
    isReloading = true;
    const html = await fetch(location.pathname + location.search).then((response) => (response.ok ? response.text() : "")).catch(() => "");
    isReloading = false;
    for (const body of new DOMParser().parseFromString(html, "text/html").querySelectorAll("section[id] > .body")) {
      replaceSection(body.parentNode.id, body.innerHTML);
    }
  };

  const listen = () => {
    clearTimeout(retry);
    source = new EventSource("/-/api/events");
    source.onmessage = (message) => {
      const event = JSON.parse(message.data);
      if (document.querySelector("main.overview")) {
        for (const [id, markup] of Object.entries(event.sections)) replaceSection(id, markup);
      } else {
        reloadSections();
      }
      byId("up").textContent = event.up;
      for (const told of listeners) told(event);
      tellState("Live", "on");
    };
    source.onerror = () => {
      tellState("Disconnected, retrying", "off");
      // Browsers do not reconnect automatically after an error response such as 503.
      if (source.readyState === EventSource.CLOSED) retry = setTimeout(listen, RETRY_MS);
    };
  };

  if (live) {
    listen();
    // The node limits the number of open event streams, so close this page's stream while the browser tab is hidden.
    document.addEventListener("visibilitychange", () => {
      source.close();
      clearTimeout(retry);
      if (!document.hidden) listen();
    });
    addEventListener("pagehide", () => source.close());
  }

  // ---- Live chart ----

  // The stacked series of the traffic chart, from bottom to top: bytes from upstream first, then the bytes that came
  // from a cache.
  const SOURCES = [
    ["upstream", "Upstream"],
    ["peers", "Other nodes"],
    ["disk", "Disk"],
    ["memory", "Memory"],
  ];
  const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
  const BARS_MIN = 30;
  // The allowed intervals between ticks on the time axis, in minutes. None is shorter, because the labels do not show
  // seconds.
  const MINUTES = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880, 5760, 11520];
  const POWERS = Array.from({ length: 50 }, (_, i) => 2 ** i);

  const rate = (bytes) => {
    if (bytes == null) return "–";
    let unit = 0;
    while (bytes >= 1000 && unit + 1 < UNITS.length) {
      bytes /= 1024;
      unit += 1;
    }
    return `${bytes.toFixed(unit && bytes < 100 ? 1 : 0)} ${UNITS[unit]}/s`;
  };

  // Formats a rate for the vertical axis. A trailing ".0" is dropped to save space.
  const tick = (bytes) => rate(bytes).replace(".0 ", " ");

  // On the time axis, label midnight with the date instead of the time.
  const clock = (seconds) => {
    const at = new Date(seconds * 1000);
    const time = at.toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" });
    return time === "00:00" ? at.toLocaleDateString("en-GB", { day: "numeric", month: "short" }) : time;
  };

  const chart = (section) => {
    const plot = byId("plot");
    let span = "hour";
    let series = null;
    let fetched = 0;
    let drawn = null;

    // Returns the chart data. The series are stacked, so each value includes the values of the series below it. The top
    // series comes first, so that the lower series are drawn over it.
    const data = () => {
      const times = series.upstream.map((_, i) => series.start + i * series.step);
      let below = times.map(() => 0);
      const bands = SOURCES.map(([name]) => {
        below = below.map((sum, i) => (series[name][i] == null ? null : sum + series[name][i]));
        return below;
      });
      return [times, ...bands.reverse()];
    };

    // Returns the time of the first sample, where the time axis starts. `draw` extends the axis to at least BARS_MIN
    // bars.
    const begun = () => Math.max(series.upstream.findIndex((rate) => rate != null), 0) * series.step + series.start;

    const draw = () => {
      const colours = getComputedStyle(document.documentElement);
      const colour = (name) => colours.getPropertyValue(`--${name}`).trim();
      const axis = { stroke: colour("quiet"), grid: { stroke: colour("line"), width: 1 }, ticks: { show: false }, font: "13px system-ui, sans-serif" };
      const bands = [...SOURCES].reverse().map(([name, label]) => ({
        label,
        fill: colour(name),
        stroke: colour(name),
        width: 0,
        // Each bar fills its whole interval, without gaps between bars.
        paths: uPlot.paths.bars({ size: [1, 1000], gap: 0, align: 1 }),
        points: { show: false },
        value: (_, __, ___, at) => rate(series[name][at]),
      }));
      drawn?.destroy();
      drawn = new uPlot(
        {
          width: plot.clientWidth,
          height: 240,
          padding: [8, 0, 0, 0],
          cursor: { drag: { x: false, y: false }, points: { show: false } },
          legend: { isolate: false, markers: { width: 0, fill: (u, i) => u.series[i].fill?.() ?? "" } },
          scales: { x: { range: (_, __, max) => [begun(), Math.max(max + series.step, begun() + BARS_MIN * series.step)] }, y: { range: (_, __, max) => [0, Math.max(max * 1.1, 1024)] } },
          axes: [
            { ...axis, grid: { show: false }, space: 80, incrs: MINUTES.map((minutes) => minutes * 60), values: (_, ticks) => ticks.map(clock) },
            { ...axis, size: 84, incrs: POWERS, space: 44, values: (_, ticks) => ticks.map(tick) },
          ],
          series: [{ label: "Time", value: "{YYYY}-{MM}-{DD} {HH}:{mm}" }, ...bands],
        },
        data(),
        plot,
      );
      tellLatest();
    };

    // When the pointer is not over the chart, the legend shows the latest values.
    const tellLatest = () => {
      if (drawn.cursor.left == null || drawn.cursor.left < 0) drawn.setLegend({ idx: series.upstream.length - 1 });
    };

    const load = async () => {
      fetched = Date.now();
      const wanted = span;
      const response = await fetch(`/-/api/history?span=${wanted}`).catch(() => null);
      if (!response?.ok) return;
      const loaded = await response.json();
      if (wanted !== span) return;
      series = loaded;
      section.hidden = false;
      draw();
    };

    const take = (recent) => {
      recent.upstream.forEach((_, i) => {
        const at = (recent.start - series.start) / series.step + i;
        if (at < 0 || !Number.isInteger(at)) return;
        for (const [name] of SOURCES) series[name][at] = recent[name][i];
      });
      const excess = series.upstream.length - 360;
      if (excess > 0) {
        for (const [name] of SOURCES) series[name].splice(0, excess);
        series.start += excess * series.step;
      }
    };

    listeners.push(({ recent }) => {
      const gap = series && recent.start - (series.start + series.upstream.length * series.step);
      if (span === "hour" && series && gap <= 0) {
        take(recent);
        drawn.setData(data());
        tellLatest();
      } else if (Date.now() - fetched > 60_000) {
        load();
      }
    });

    for (const button of section.querySelectorAll("button[data-span]")) {
      button.addEventListener("click", () => {
        span = button.dataset.span;
        for (const other of section.querySelectorAll("button[data-span]")) other.setAttribute("aria-pressed", String(other === button));
        load();
      });
    }
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => drawn && draw());
    new ResizeObserver(() => drawn && drawn.width !== plot.clientWidth && drawn.setSize({ width: plot.clientWidth, height: 240 })).observe(plot);
    load();
  };

  if (byId("chart")) chart(byId("chart"));
})();
