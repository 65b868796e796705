// A card that plots metrics over time as SVG lines, with their values as text. The text follows the pointer.

import { clock } from "../lib/format.js";
import { html, useMemo, useState } from "../lib/preact.js";
import { Card } from "../lib/widgets.js";

/** The plot's coordinates run from 0 to this number on both axes. */
const EXTENT = 1000;
const SPAN_MIN_MS = 60_000;

/** Samples that are this many intervals apart have a gap between them, as after an outage. */
const GAP_INTERVALS = 1.9;

/**
 * @typedef {(sample: Api.Sample) => number | null} Series
 * @typedef {object} Chart
 * @property {string} title
 * @property {Record<string, Series>} series The first series is the headline figure.
 * @property {import("../lib/format.js").Format} format
 * @property {import("../lib/format.js").Format} [axis] A shorter format for the axis.
 * @property {number} [max] The top of the axis, if it is fixed.
 * @property {boolean} [isBytes] Whether the top of the axis is a power of two.
 * @property {string} [span]
 * @property {number} [intervalMs] The time between two samples, if it is not a second.
 */

/**
 * Returns a round, even number above `highest`.
 * @param {number} highest
 * @param {boolean} [isBytes]
 */
function axisTop(highest, isBytes) {
  if (isBytes) return 2 ** Math.floor(Math.log2(highest) + 1);
  const magnitude = 10 ** Math.floor(Math.log10(highest));
  return magnitude * ([2, 4, 6, 8].find((step) => step * magnitude > highest) ?? 10);
}

/**
 * Splits a line at its missing points, so that it has a gap where nothing was measured.
 * @param {(number[] | null)[]} points
 */
function segmentsOf(points) {
  /** @type {number[][][]} */
  const segments = [];
  for (const [index, point] of points.entries()) {
    if (!point) continue;
    if (!points[index - 1]) segments.push([]);
    segments[segments.length - 1].push(point);
  }
  return segments;
}

/** @param {number[][]} points */
const area = (points) => html`<polygon points="${points[0][0]},${EXTENT} ${points.join(" ")} ${points.at(-1)?.[0]},${EXTENT}" />`;

/**
 * A single point is drawn as a dot, which is a line of length zero with round ends.
 * @param {number[][]} points
 */
const line = (points) =>
  points.length > 1
    ? html`<polyline points=${points.join(" ")} />`
    : html`<polyline class="point" points="${points.join()} ${points.join()}" />`;

/**
 * Computes the axes, and the segments of each series.
 * @param {Chart} chart
 * @param {Api.Sample[]} samples
 */
function layOut({ series, max, isBytes, intervalMs = 1000 }, samples) {
  const readers = Object.values(series);
  const end = samples.at(-1)?.time_ms ?? Date.now();
  const start = Math.min(samples.at(0)?.time_ms ?? end, end - SPAN_MIN_MS);
  const top = max ?? axisTop(Math.max(1, ...readers.flatMap((read) => samples.map((sample) => read(sample) ?? 0))), isBytes);
  const xOf = (/** @type {Api.Sample} */ sample) => Math.round((EXTENT * (sample.time_ms - start)) / (end - start));
  const lines = readers.map((read) => {
    const points = samples.flatMap((sample, at) => {
      const value = read(sample);
      const point = value === null ? null : [xOf(sample), Math.round(EXTENT * (1 - value / top))];
      const followsGap = at > 0 && sample.time_ms - samples[at - 1].time_ms > GAP_INTERVALS * intervalMs;
      return followsGap ? [null, point] : [point];
    });
    return segmentsOf(points);
  });
  return { start, end, top, xOf, lines };
}

/** @param {{ chart: Chart, samples: Api.Sample[], note?: string, isStale: boolean }} props */
export function Plot({ chart, samples, note, isStale }) {
  const { title, format, axis = format } = chart;
  const { start, end, top, xOf, lines } = useMemo(() => layOut(chart, samples), [chart, samples]);
  const [pointer, setPointer] = useState(/** @type {number | null} */ (null));
  const onPointerMove = (/** @type {PointerEvent & { currentTarget: Element }} */ { clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    setPointer((EXTENT * (clientX - left)) / width);
  };
  const hovered = pointer === null ? undefined : samples.find((sample) => xOf(sample) >= pointer);
  const sample = hovered ?? (isStale ? undefined : samples.at(-1));

  return html`
    <${Card} title=${title} span=${chart.span} note=${hovered ? clock(hovered.time_ms) : note}>
      <p class="figures">
        ${Object.entries(chart.series).map(
          ([name, read], at) => html`
          <span class="series-${at}">
            ${lines.length > 1 && html`<i />`}<b>${format(sample && read(sample))}</b> <span class="quiet">${name}</span>
          </span>`,
        )}
      </p>
      <div class="plot" role="img" aria-label="${title} from ${clock(start)} to ${clock(end)}">
        <div class="y-axis">${[top, top / 2, 0].map((tick) => html`<span>${axis(tick)}</span>`)}</div>
        <svg viewBox="0 0 ${EXTENT} ${EXTENT}" preserveAspectRatio="none" onPointerMove=${onPointerMove}
          onPointerLeave=${() => setPointer(null)}>
          <path class="grid" d=${[0, EXTENT / 2, EXTENT].map((y) => `M0 ${y}H${EXTENT}`).join("")} />
          ${lines[0].map(area)}
          ${lines.map((segments, at) => html`<g class="series-${at}">${segments.map(line)}</g>`)}
          ${hovered && html`<path class="cursor" d="M${xOf(hovered)} 0V${EXTENT}" />`}
        </svg>
        <div class="x-axis"><span>${clock(start)}</span><span>${clock(end)}</span></div>
      </div>
    <//>`;
}
