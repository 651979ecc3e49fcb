// Draws each element that has a data-chart attribute with uPlot.
const plots = new Map();
const MIN_SPAN_SECONDS = 60;

function scaled(value, base, units) {
  let index = 0;
  for (; value >= base && index < units.length - 1; index++) value /= base;
  return `${Number(value.toPrecision(3))}${units[index]}`;
}

const FORMATS = {
  count: (value) => scaled(value, 1000, ["", "k", "M"]),
  bytes: (value) => scaled(value, 1024, [" B/s", " KiB/s", " MiB/s", " GiB/s"]),
  seconds: (value) => scaled(value * 1e6, 1000, [" µs", " ms", " s"]),
};
const POWERS_OF_TWO = Array.from({ length: 44 }, (_, exponent) => 2 ** exponent);

const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const sizeOf = (element) => ({ width: element.clientWidth, height: 150 });
const resizer = new ResizeObserver((entries) => {
  for (const { target } of entries) plots.get(target)?.setSize(sizeOf(target));
});

function formatTime(time, withSeconds) {
  return new Date(time * 1000).toTimeString().slice(0, withSeconds ? 8 : 5);
}

function createPlot(element, { unit, labels, data }) {
  const format = FORMATS[unit];
  const axis = { stroke: () => color("--muted"), font: `11px ${color("--font")}`, ticks: { show: false } };
  const lines = labels.map((label, index) => ({
    label,
    width: 1.75,
    stroke: () => color(`--series-${index}`),
    fill: () => `${color(`--series-${index}`)}18`,
    points: { show: false },
    // The legend shows the latest value unless the pointer is over the chart.
    value: (plot, value, series, point) => {
      const shown = point == null ? plot.data[series].at(-1) : value;
      return shown == null ? "–" : format(shown);
    },
  }));
  const options = {
    ...sizeOf(element),
    padding: [8, 20, 0, 0],
    cursor: { y: false, drag: { x: false }, sync: { key: "page" } },
    scales: {
      x: { range: ({ data: [times] }) => [Math.min(times[0], times.at(-1) - MIN_SPAN_SECONDS), times.at(-1)] },
      y: { range: (_plot, _min, max) => [0, max * 1.15 || (unit === "seconds" ? 0.001 : 4)] },
    },
    series: [{}, ...lines],
    axes: [
      {
        ...axis,
        size: 26,
        space: 75,
        grid: { show: false },
        values: (_plot, ticks, _axis, _space, step) => ticks.map((time) => formatTime(time, step < 60)),
      },
      {
        ...axis,
        size: { count: 38, bytes: 64, seconds: 52 }[unit],
        space: 24,
        grid: { stroke: () => color("--line"), width: 1 },
        values: (_plot, ticks) => ticks.map((value) => (value ? format(value) : "0")),
        ...(unit === "bytes" && { incrs: POWERS_OF_TWO }),
      },
    ],
  };
  resizer.observe(element);
  return new uPlot(options, data, element);
}

export function drawCharts() {
  for (const [element, plot] of plots) {
    if (element.isConnected) continue;
    resizer.unobserve(element);
    plots.delete(element);
    plot.destroy();
  }
  for (const element of document.querySelectorAll("[data-chart]")) {
    const chart = JSON.parse(element.dataset.chart);
    if (plots.has(element)) plots.get(element).setData(chart.data);
    else plots.set(element, createPlot(element, chart));
  }
}
