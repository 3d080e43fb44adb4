// Draws lines or bars over time with uPlot. Dragging selects a time range, and all plots of a view
// share one cursor.

import { clock, COLORS } from "../lib/format.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "../lib/html.js";
import uPlot from "../vendor/uplot.js";
import { bounds, selectRange } from "./range.js";

/** @typedef {{name: string, samples: number[][]}} Line Each sample is a time in ms and a value. */
/** @typedef {{at: number, text: string, bad?: boolean}} Mark An event, drawn as a line. */

/**
 * @typedef {object} PlotProps
 * @property {string} title
 * @property {Line[] | undefined} lines Undefined while they are loading.
 * @property {number} step The distance between samples in ms.
 * @property {import("./range.js").Range} range
 * @property {(value: number) => string} format
 * @property {boolean} [binary] Puts the ticks at powers of two, as suits bytes.
 * @property {boolean} [whole] Puts the ticks at whole numbers.
 * @property {number} [limit] A value that a horizontal line shows.
 * @property {Mark[]} [marks]
 * @property {boolean} [bars]
 * @property {string} [size] "short" or "tall".
 * @property {string} [problem]
 */

/** Number of lines in one plot. More cannot be told apart. */
const LINES_MAX = 16;
const DARK = matchMedia("(prefers-color-scheme: dark)");
const GRID = { stroke: "#8494a32b", width: 1 };
const POWERS_OF_TWO = Array.from({ length: 60 }, (_, power) => 2 ** power);
/** The distances between the labels of the time axis, in ms. */
const TIME_GAPS = [
  ...[1000, 60_000].flatMap((unit) => [1, 2, 5, 10, 15, 30].map((count) => count * unit)),
  ...[1, 2, 3, 6, 12, 24, 48, 168, 336, 720, 2160, 8760].map((hours) => hours * 3_600_000),
];

/** @param {number} index */
const color = (index) => COLORS[index % COLORS.length];
/** @param {Line} line */
const peak = (line) => line.samples.reduce((max, [, value]) => Math.max(max, value), -Infinity);

/** @param {PlotProps} props */
export function Plot(props) {
  const { title, format, limit, bars } = props;
  const all = (props.lines ?? []).filter((line) => line.samples.length);
  const lines = all.length > LINES_MAX ? all.sort((a, b) => peak(b) - peak(a)).slice(0, LINES_MAX) : all;
  const [cursor, setCursor] = useState(/** @type {number | null} */ (null));
  const element = usePlot({ ...props, lines }, setCursor);
  /** @param {Line} line */
  const shown = ({ samples }) => {
    const sample = cursor === null ? samples.at(-1) : samples.find(([time]) => time === cursor);
    return sample ? format(sample[1]) : "–";
  };
  const summary = lines.map((line) => `${line.name}: latest ${shown(line)}, highest ${format(peak(line))}`).join("; ");
  const absent = props.problem ?? (props.lines ? "No data in this time range" : "Loading…");
  return html`<figure class="graph padded">
    <figcaption class="row spread">${title}${cursor !== null && html`<small>${clock(cursor)}</small>`}</figcaption>
    <div class="plot ${props.size ?? ""}" role="img" aria-label="${title}. ${summary || absent}">
      <div ref=${element}></div>
      ${!lines.length && html`<p class="empty">${absent}</p>`}
    </div>
    <ul class="legend">
      ${lines.map(
        (line, index) => html`<li>
          <span class="dot" style=${{ background: color(index) }}></span>
          <span class="muted">${line.name}</span> ${(!bars || cursor !== null) && shown(line)}
        </li>`,
      )}
      ${!!limit && html`<li><span class="dot bad"></span><span class="muted">limit</span> ${format(limit)}</li>`}
      ${all.length > lines.length && html`<li class="muted">and ${all.length - lines.length} with lower peaks</li>`}
    </ul>
  </figure>`;
}

/**
 * Keeps a uPlot in step with the properties, and returns the reference for its element.
 * @param {PlotProps & {lines: Line[]}} props
 * @param {(time: number | null) => void} onCursor
 */
function usePlot(props, onCursor) {
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  const plot = useRef(/** @type {uPlot | null} */ (null));
  const latest = useRef(props);
  latest.current = props;
  useLayoutEffect(() => {
    const frame = element.current?.parentElement;
    if (!element.current || !frame || !props.lines.length) return;
    const size = () => ({ width: frame.clientWidth, height: frame.clientHeight });
    const settings = { ...size(), ...options(latest, frame, onCursor) };
    const made = (plot.current = new uPlot(settings, columns(props), element.current));
    const observer = new ResizeObserver(() => made.setSize(size()));
    observer.observe(frame);
    const redraw = () => made.redraw();
    addEventListener("theme", redraw);
    DARK.addEventListener("change", redraw);
    return () => {
      removeEventListener("theme", redraw);
      DARK.removeEventListener("change", redraw);
      observer.disconnect();
      made.destroy();
      plot.current = null;
    };
  }, [props.lines.length, props.binary]);
  const content = JSON.stringify([props.lines, props.range, props.marks, props.limit]);
  useEffect(() => plot.current?.setData(columns(props)), [content]);
  return element;
}

/**
 * Aligns the lines on common times. A line is interrupted where samples are missing.
 * @param {PlotProps & {lines: Line[]}} props
 */
function columns({ lines, step }) {
  const tables = lines.map(({ samples }) => {
    const distances = samples.slice(1).map(([time], index) => time - samples[index][0]);
    const usual = Math.max(step, [...distances].sort((a, b) => a - b)[distances.length >> 1] ?? 0);
    const points = samples.flatMap((sample, index) =>
      distances[index] > 3 * usual ? [sample, [sample[0] + step]] : [sample],
    );
    return /** @type {uPlot.AlignedData} */ ([points.map(([time]) => time), points.map(([, value]) => value ?? null)]);
  });
  return uPlot.join(tables);
}

/**
 * @param {{current: PlotProps & {lines: Line[]}}} latest
 * @param {HTMLElement} frame
 * @param {(time: number | null) => void} onCursor
 * @returns {Omit<uPlot.Options, "width" | "height">}
 */
function options(latest, frame, onCursor) {
  const { lines, bars, binary, whole } = latest.current;
  const axis = {
    stroke: () => getComputedStyle(frame).color,
    font: "11px Inter, system-ui, sans-serif",
    ticks: { show: false },
  };
  const wholeNumbers = POWERS_OF_TWO.map((_, index) => [1, 2, 5][index % 3] * 10 ** Math.floor(index / 3));
  const incrs = binary ? { incrs: POWERS_OF_TWO } : bars || whole ? { incrs: wholeNumbers } : {};
  return {
    ms: 1,
    padding: [8, 24, 0, 0],
    legend: { show: false },
    cursor: {
      y: false,
      sync: { key: "view", filters: { pub: (type) => type !== "mouseup" && type !== "mousedown" } },
      drag: { setScale: false },
    },
    scales: {
      x: { range: () => /** @type {[number, number]} */ (bounds(latest.current.range)) },
      y: { range: (_, min, max) => [Math.min(min, 0), Math.max(max, latest.current.limit ?? 0, 0) * 1.1 || 1] },
    },
    axes: [
      {
        ...axis,
        grid: { show: false },
        size: 22,
        incrs: TIME_GAPS,
        // Labels with seconds are wider, so they appear only where half a minute has room for one.
        space: (_plot, _axis, from, to, width) => Math.max(42, Math.min(64, (30_000 * width) / (to - from) + 1)),
        values: (_, times, _axis, _space, gap) => times.map((time) => tick(time, gap)),
      },
      {
        ...axis,
        ...incrs,
        grid: GRID,
        size: binary ? 64 : 52,
        space: 26,
        values: (_, values) => values.map(latest.current.format),
      },
    ],
    series: [
      {},
      ...lines.map((_, index) => ({
        stroke: color(index),
        fill: color(index) + (bars ? "c0" : lines.length > 1 ? "00" : "1c"),
        width: bars ? 0 : 1.5,
        points: { show: (/** @type {uPlot} */ plot) => !bars && plot.data[0].length < 3 },
        ...(bars && { paths: uPlot.paths.bars?.({ align: 1, size: [0.85, 40] }) }),
      })),
    ],
    hooks: {
      draw: [(plot) => drawRules(plot, latest.current)],
      setCursor: [({ cursor: { idx }, data }) => onCursor(typeof idx === "number" ? (data[0][idx] ?? null) : null)],
      setSelect: [
        (plot) => {
          const { left, width } = plot.select;
          plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
          if (width > 4) selectRange(plot.posToVal(left, "x"), plot.posToVal(left + width, "x"));
        },
      ],
    },
  };
}

/**
 * Labels the time axis.
 * @param {number} time
 * @param {number} gap The distance to the next label in ms.
 */
function tick(time, gap) {
  const text = new Date(time).toString();
  const hour = text.slice(16, gap < 60_000 ? 24 : 21);
  return gap >= 86_400_000 || hour === "00:00" ? text.slice(4, 10) : hour;
}

/**
 * Draws the limit and the marks.
 * @param {uPlot} plot
 * @param {PlotProps} props
 */
function drawRules(plot, { limit, marks = [] }) {
  const { ctx: canvas, bbox: box } = plot;
  /**
   * @param {string} stroke
   * @param {number} x
   * @param {number} y
   * @param {number} width
   * @param {number} height
   */
  const rule = (stroke, x, y, width, height) => {
    canvas.strokeStyle = stroke;
    canvas.beginPath();
    canvas.moveTo(x, y);
    canvas.lineTo(x + width, y + height);
    canvas.stroke();
  };
  canvas.save();
  canvas.lineWidth = devicePixelRatio;
  canvas.setLineDash([4 * devicePixelRatio, 3 * devicePixelRatio]);
  if (limit) rule("#e5534b", box.left, plot.valToPos(limit, "y", true), box.width, 0);
  for (const mark of marks) {
    const x = plot.valToPos(mark.at, "x", true);
    if (x >= box.left && x <= box.left + box.width) rule(mark.bad ? "#e5534b" : "#8494a3", x, box.top, 0, box.height);
  }
  canvas.restore();
}
