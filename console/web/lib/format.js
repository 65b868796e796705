// Formats numbers for display. A missing number becomes a dash.

/** @typedef {(value: number | null | undefined) => string} Format */

/**
 * @param {(value: number) => string} format
 * @returns {Format}
 */
const orDash = (format) => (value) => (value === null || value === undefined ? "–" : format(value));

const integers = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const rounded = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const abbreviated = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/**
 * Uses the largest unit that fits.
 * @param {Record<string, number>} units In ascending order.
 * @param {Intl.NumberFormat} digits
 */
const scaled = (units, digits) =>
  orDash((value) => {
    const all = Object.entries(units);
    const [unit, factor] = all.findLast(([, least]) => value >= least) ?? all[0];
    return `${(factor === 1 ? integers : digits).format(value / factor)} ${unit}`;
  });

export const count = orDash(integers.format);
export const compact = orDash(abbreviated.format);
export const rate = orDash((value) => (value < 0.1 ? "< 0.1" : value < 10 ? value.toFixed(1) : integers.format(value)));
export const percent = orDash((value) => `${rounded.format(value)}%`);
export const size = scaled({ B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 }, rounded);
export const microseconds = scaled({ µs: 1, ms: 1e3, s: 1e6 }, rounded);
export const milliseconds = scaled({ ms: 1, s: 1e3, min: 6e4, h: 36e5, d: 864e5 }, integers);
export const clock = orDash((time) => new Date(time).toLocaleTimeString("en-GB"));

/**
 * @param {number} number
 * @param {string} noun
 * @param {string} nouns
 */
export const plural = (number, noun, nouns = `${noun}s`) => `${count(number)} ${number === 1 ? noun : nouns}`;

/**
 * @param {number} expiresAt
 * @param {number} now
 */
export const remaining = (expiresAt, now) => (expiresAt > now ? milliseconds(Math.max(1000, expiresAt - now)) : "expired");
