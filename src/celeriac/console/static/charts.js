// Draws each element that has a data-chart attribute with uPlot.
(() => {
  "use strict";
  const HEIGHT = 150;
  const stylesheet = document.currentScript.dataset.stylesheet;
  const plots = new WeakMap();
  const describe = (host) => JSON.parse(host.dataset.chart);
  const columns = (chart) => [chart.at, ...chart.lines.map(([, , values]) => values)];
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
  const duration = (seconds) => {
    const rounded = Number(seconds.toPrecision(3));
    if (rounded < 60) return rounded && rounded < 1 ? `${Number((rounded * 1000).toPrecision(3))}ms` : `${rounded}s`;
    const [count, large, small] = seconds < 3599.5 ? [Math.round(seconds), "m", "s"] : [Math.round(seconds / 60), "h", "m"];
    return `${Math.floor(count / 60)}${large}${count % 60 ? ` ${count % 60}${small}` : ""}`;
  };

  // The design tokens use light-dark(), which a canvas cannot resolve by itself.
  const colour = (host, token) => () => {
    host.style.outlineColor = `var(--${token})`;
    return getComputedStyle(host).outlineColor;
  };

  const create = (host) => {
    const chart = describe(host);
    // A live update does not reach into a shadow root, so it leaves the drawing alone.
    const shadow = host.attachShadow({ mode: "open" });
    shadow.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href: stylesheet }));
    const line = { stroke: colour(host, "line"), width: 1 };
    const axis = { stroke: colour(host, "soft"), grid: line, ticks: { show: false }, font: "11px system-ui" };
    const timeOfDay = uPlot.fmtDate("{HH}:{mm}");
    const date = uPlot.fmtDate("{MMM} {D}");
    const second = uPlot.fmtDate("{HH}:{mm}:{ss}");
    const moment = chart.interval < 60 ? second : uPlot.fmtDate("{MMM} {D} {HH}:{mm}");
    const shadeIncident = (self) => {
      const { onset } = describe(host);
      if (!onset) return;
      const { ctx, bbox } = self;
      const left = Math.max(self.valToPos(onset, "x", true), bbox.left);
      ctx.save();
      ctx.globalAlpha = 0.08;
      ctx.fillStyle = colour(host, "bad")();
      ctx.fillRect(left, bbox.top, bbox.left + bbox.width - left, bbox.height);
      ctx.restore();
    };
    const drawMarks = (self) => {
      const { ctx, bbox } = self;
      const scale = devicePixelRatio;
      let free = bbox.left + bbox.width; // Labels are drawn from the right, as far as they fit.
      ctx.save();
      ctx.strokeStyle = ctx.fillStyle = colour(host, "text")();
      Object.assign(ctx, { font: `${11 * scale}px system-ui`, textAlign: "right", textBaseline: "bottom", lineWidth: scale });
      ctx.setLineDash([3 * scale, 3 * scale]);
      for (const [at, label] of describe(host).marks.reverse()) {
        const x = self.valToPos(at, "x", true);
        if (x < bbox.left || x > bbox.left + bbox.width + 1) continue;
        ctx.stroke(new Path2D(`M${x} ${bbox.top}v${bbox.height}`));
        if (x > free + 1) continue;
        ctx.fillText(label.slice(0, 16), x, bbox.top - 2 * scale);
        free = x - ctx.measureText(`${label.slice(0, 16)}  `).width;
      }
      ctx.restore();
    };
    const format = chart.unit === "s" ? duration : (value) => value.toLocaleString("en");
    // The legend shows the latest interval unless the pointer is on another.
    const shown = (self, index, hovered) => self.data?.[index]?.at(hovered ?? -1);
    const describeInterval = (self, at) => moment(new Date(at * 1000)) + (at === self.data?.[0]?.at(-1) ? ", so far" : "");
    const plot = new uPlot({
      width: host.clientWidth,
      height: HEIGHT,
      hooks: { draw: [shadeIncident, drawMarks] },
      cursor: { y: false, drag: { x: false, setScale: false } },
      scales: { y: { range: (_, low, high) => [0, high || 1] } },
      axes: [
        { ...axis, size: 28, space: 64, values: (_, ticks, index, space, step) => ticks.map((at) => (step >= 86400 ? date : step < 60 ? second : timeOfDay)(new Date(at * 1000))) },
        { ...axis, size: 56, values: (_, ticks) => ticks.map(chart.unit === "s" ? duration : compact.format) },
      ],
      series: [
        { label: "at", value: (self, at, index, hovered) => describeInterval(self, shown(self, index, hovered)) },
        ...chart.lines.map(([label, token]) => ({
          label,
          value: (self, value, index, hovered) => (shown(self, index, hovered) == null ? "–" : format(shown(self, index, hovered))),
          stroke: colour(host, token),
          width: 1.5,
          // A value without neighbours has no line. The last one is marked, because its interval is in progress.
          points: { show: true, size: 4, filter: (self, index) => self.data[index].flatMap((value, at, values) => (value != null && (at === values.length - 1 || (values[at - 1] == null && values[at + 1] == null)) ? [at] : [])) },
        })),
      ],
    }, columns(chart), shadow.appendChild(document.createElement("div")));
    plot.over.style.cursor = "pointer";
    plot.over.addEventListener("click", (event) => {
      const { at, interval, filters } = describe(host);
      const since = at[plot.posToIdx(event.clientX - plot.over.getBoundingClientRect().left)];
      location.assign(`${host.dataset.tasks}?${new URLSearchParams({ ...filters, since, until: since + interval })}`);
    });
    new ResizeObserver(() => plot.setSize({ width: host.clientWidth, height: HEIGHT })).observe(host);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plot.redraw());
    plots.set(host, plot);
  };

  const draw = () => {
    for (const host of document.querySelectorAll("[data-chart]")) {
      if (plots.has(host)) plots.get(host).setData(columns(describe(host)));
      else create(host);
      plots.get(host).setLegend({ idx: plots.get(host).cursor.idx });
    }
  };

  document.addEventListener("celeriac:refreshed", draw);
  draw();
})();
