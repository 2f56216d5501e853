// Resolves a revision or a time that the user has typed to a revision.

import { get, liveOrigins, session } from './api.js';
import { addTexts, t } from './i18n.js';
import { isDown } from './nodes.js';
import { unwrap } from './undo_plan.js';

// Times are in milliseconds. The browser's clock may be this far behind those of the nodes.
const MAX_CLOCK_SKEW = 60_000;
// Each node samples its revision at most this far apart, and older samples by their age divided by the second number.
const MAX_SAMPLE_GAP = 2_000;
const SAMPLE_AGE_DIVISOR = 400;

const UNITS = { s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
// An optional date, the hour, minute, second and fraction, and an optional offset from UTC.
const DATE_AND_TIME =
  /^(?:(.+?)(?:,? | at |T))?([01]?\d|2[0-3]):([0-5]\d)(?::([0-5]\d)(\.\d+)?)?( ?(?:Z|[+-]\d\d:?\d\d))?$/;

addTexts('point.', {
  wrong: ['“{text}” is neither a revision nor a time.', '“{text}”既不是修订号，也不是时间。'],
  months: ['“{text}” is ambiguous. Write {minutes} for minutes, or {days} for months.', '“{text}”有歧义。分钟请写 {minutes}，月份请写 {days}。'],
  future: ['“{text}” is in the future. The current revision is {revision}.', '“{text}”尚未到来。当前修订号为 {revision}。'],
});

const twoDigits = (/** @type {string | number} */ number) => `${number}`.padStart(2, '0');

/**
 * Converts `2026-02-11`, or a date as the console shows it in either language, to the first form. Returns null if there
 * is no such day.
 * @param {string} text
 */
function parseDate(text) {
  const toNumeric = (_, name, day, year) => `${year}-${MONTHS.indexOf(name) + 1}-${day}`;
  const numeric = text.replace(/^(\w+) (\d+), (\d+)$/, toNumeric);
  const [, year, month, day] = /^(\d{4})[-年](\d\d?)[-月](\d\d?)日?$/.exec(numeric) ?? [];
  const date = `${year}-${twoDigits(month)}-${twoDigits(day)}`;

  // Browsers take 30 February for a day in March.
  return new Date(date).toJSON()?.startsWith(date) ? date : null;
}

/**
 * Parses `10m ago`, `09:30` (the last such time), or a date and time. Returns NaN if it is none of them.
 * @param {string} text
 * @param {boolean} isEnd Whether to return the end of the minute or second, so that it includes its changes.
 */
function parseTime(text, isEnd) {
  const [, amount, unit] = /^(\d+) ?([smhd])(?: ago)?$/.exec(text) ?? [];
  if (unit) return Math.max(0, Date.now() - amount * UNITS[unit]);

  const [, date, hour, minute, second, fraction = '', offset = ''] = DATE_AND_TIME.exec(text) ?? [];
  if (!hour || (offset && !date)) return NaN;
  const rest = isEnd && !fraction ? UNITS[second ? 's' : 'm'] - 1 : 0;

  if (date) {
    const day = parseDate(date);
    const clock = `${twoDigits(hour)}:${minute}:${second ?? '00'}${fraction}${offset.trim()}`;
    return day ? Date.parse(`${day}T${clock}`) + rest : NaN;
  }

  const at = new Date();
  const setClock = () => at.setHours(hour, minute, second ?? 0, fraction * 1_000);
  if (setClock() > Date.now() + MAX_CLOCK_SKEW) at.setDate(at.getDate() - 1);
  return setClock() + rest;
}

/**
 * Returns the revision at a time according to the node in use, and the median across nodes. Either is 0 if the records
 * do not go back that far. The lookup fails only if no node answers it.
 * @param {number} at
 * @param {AbortSignal} signal
 */
async function lookUp(at, signal) {
  // A node that is down is asked too, so that it counts again once it responds, but is not waited for.
  const requests = liveOrigins().map((node) => ({ node, reply: get(`/v1/revision?at=${at}`, { at: node, signal }) }));
  const awaited = requests.filter(({ node }) => node === session.at || !isDown(node));
  const own = awaited.findIndex(({ node }) => node === session.at);
  const responses = await Promise.all(awaited.map(({ reply }) => reply));
  await unwrap(responses.find(({ ok }) => ok) ?? responses[0]);

  const revisions = responses.map(({ data }) => data?.revision ?? 0);
  const known = revisions.filter(Boolean).sort((one, other) => one - other);
  return { own: revisions[own], median: known[known.length >> 1] ?? 0 };
}

/**
 * Returns the revision at a time. The times on the screen are those of the node in use, so its answer counts, unless
 * the other nodes show that it was down or has clock skew.
 * @param {number} at
 * @param {AbortSignal} signal
 */
async function revisionAt(at, signal) {
  const { own, median } = await lookUp(at, signal);
  if (!own || own === median) return median;

  const gap = MAX_SAMPLE_GAP + Math.round(Math.max(0, Date.now() - at) / SAMPLE_AGE_DIVISOR);
  if (own < median) return own >= (await lookUp(at - gap, signal)).median ? own : median;

  // The others may not have sampled the latest revisions yet.
  const isPlausible = at + gap >= Date.now() || own <= (await lookUp(at + gap, signal)).median;
  return isPlausible ? own : median;
}

/**
 * Resolves a revision or time to a revision up to `newest`, or to 0 if no node's records go back that far.
 * @param {string} text
 * @param {{ newest: number, isEnd: boolean }} options `isEnd` is set for the end of an interval.
 * @param {AbortSignal} signal
 */
export async function resolveRevision(text, { newest, isEnd }, signal) {
  const future = { message: t('point.future', { text, revision: newest }) };

  // Revisions have up to 16 digits after a bump. They stay below 2^53, so a double holds them exactly.
  if (/^\d+$/.test(text)) {
    if (Number(text) > newest) throw future;
    return Number(text);
  }

  const [, months] = /^(\d+) ?M(?: ago)?$/.exec(text) ?? [];
  if (months) throw { message: t('point.months', { text, minutes: `${months}m`, days: `${months * 30}d` }) };

  const at = parseTime(text, isEnd);
  if (!(at >= 0)) throw { message: t('point.wrong', { text }) };
  if (parseTime(text, false) > Date.now() + MAX_CLOCK_SKEW) throw future;
  return isEnd && at >= Date.now() ? newest : Math.min(newest, await revisionAt(at, signal));
}
