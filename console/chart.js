// Line charts, a heat map and stacked bars.

import { button, clock, h, s, time, update } from './dom.js';

const MINUTE = 60_000;

// Returns time axis labels at round minutes.
function axis(from, to) {
  const step = MINUTE * [1, 2, 5, 10, 15].find((minutes) => to - from <= 5 * minutes * MINUTE || minutes === 15);
  const ticks = [];
  for (let at = Math.ceil(from / step) * step; at < to; at += step) {
    ticks.push(h('small', { style: { left: `${(100 * (at - from)) / (to - from)}%` } }, clock(at)));
  }
  return ticks;
}

// Rounds the top of a scale up to a number whose half is also round.
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find((digit) => digit * power >= value);
}

// Splits a series into segments at gaps in the data.
function segments(points, at, gap) {
  const found = [];
  let last = -Infinity;
  for (const point of points) {
    if (point.values[at] == null) continue;
    if (point.time - last > gap) found.push([]);
    found.at(-1).push(point);
    last = point.time;
  }
  return found;
}

// Creates a chart with one line, or two with `names`. `format` formats a value, and `minTop` is the minimum top of the
// scale. Charts that share the array `linked` share a cursor, which follows the pointer and the arrow keys.
// Returns `{ node, draw(points, options) }`, with points `{ time, values }`. Options: the time range `from` and `to`,
// the `step` between points, a `note` on their source, and `gaps` to shade, each `{ level, from, to }`.
export function lineChart({ title, names = [''], format, minTop = 1, linked = [] }) {
  let points = [];
  let note = '';
  let from = 0;
  let to = 1;
  let cursor = null;

  const area = s('path.area');
  const mark = s('path.mark');
  const shades = s('g');
  const scale = h('div.scale');
  const times = h('div.axis');
  const lines = names.map((_, at) => s(`path.line-${at}`));
  const values = names.map(() => h('strong'));
  const caption = h('small');
  const plot = h(
    'div.plot',
    { tabindex: 0, role: 'slider', 'aria-label': title },
    s(
      'svg',
      { viewBox: '0 0 600 100', preserveAspectRatio: 'none', 'aria-hidden': true },
      shades,
      s('path.grid', { d: 'M0 0H600M0 50H600' }),
      area,
      lines,
      mark,
    ),
    scale,
  );
  const node = h(
    'figure.chart',
    h('figcaption', title, caption),
    h('p', names.map((name, at) => h('span', values[at], name && h('small', name)))),
    plot,
    times,
  );

  const x = (at) => (((at - from) / (to - from)) * 600).toFixed(1);

  // Returns the point nearest to the cursor, or the newest one if there is no cursor.
  function currentPoint() {
    if (cursor === null || !points.length) return points.at(-1);
    const distance = (point) => Math.abs(point.time - cursor);
    return points.reduce((best, one) => (distance(one) < distance(best) ? one : best));
  }

  function renderValues() {
    const point = currentPoint();
    if (!point) return;

    const texts = names.map((_, at) => (point.values[at] == null ? '–' : format(point.values[at])));
    values.forEach((value, at) => update(value, texts[at]));
    update(caption, cursor === null ? note : time(point.time));
    mark.setAttribute('d', cursor === null ? '' : `M${x(point.time)} 0V100`);

    // To a screen reader, the plot is a slider over the points.
    plot.ariaValueMax = points.length;
    plot.ariaValueNow = points.indexOf(point) + 1;
    plot.ariaValueText = `${names.map((name, at) => `${name} ${texts[at]}`).join(', ')}, ${time(point.time)}`;
  }

  linked.push((when) => {
    cursor = when;
    renderValues();
  });
  const setCursor = (when) => linked.forEach((chart) => chart(when));

  plot.onpointermove = ({ clientX }) => {
    const { left, width } = plot.getBoundingClientRect();
    if (points.length) setCursor(from + ((clientX - left) / width) * (to - from));
  };
  plot.onpointerleave = () => setCursor(null);
  plot.onblur = plot.onpointerleave;
  plot.onkeydown = (event) => {
    const index = plot.ariaValueNow - 1;
    const next = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: points.length - 1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    if (points[next]) setCursor(points[next].time);
  };

  function draw(all, options) {
    ({ note, from, to } = options);
    points = all;

    const top = roundUp(Math.max(minTop, ...points.flatMap((point) => point.values)));
    const gap = options.step;
    update(scale, [top, top / 2].map((value) => h('small', format(value))), h('small', 0));
    update(times, axis(from, to));
    const shade = (one) =>
      s('path', { class: `gap ${one.level}`, d: `M${x(Math.max(from, one.from))} 0V100H${x(one.to)}V0z` });
    update(shades, options.gaps.map(shade));

    const y = (value) => (100 - (value / top) * 100).toFixed(1);
    const trace = (run, at) => run.map((point) => `${x(point.time)} ${y(point.values[at])}`).join('L');
    // The zero-length `h0` makes an isolated point visible.
    for (const [at, line] of lines.entries()) {
      const runs = segments(points, at, gap).map((run) => `M${trace(run, at)}h0`);
      line.setAttribute('d', runs.join(''));
    }
    const areas = segments(points, 0, gap).map((run) => `M${x(run[0].time)} 100L${trace(run, 0)}V100Z`);
    area.setAttribute('d', areas.join(''));
    renderValues();
  }

  return { node, draw };
}

// Creates a heat map of rows over time. Shading follows the cube root, so that small values stay visible. `pick`
// receives the clicked row's key. Returns `{ node, draw(rows, times) }`, with rows `{ key, name, values, isNested }`.
export function heatMap({ title, format, pick }) {
  const shades = [0.12, 0.2, 0.3, 0.42, 0.55, 0.7, 0.85, 1].map((opacity) => s('path', { opacity }));
  const svg = s('svg', { preserveAspectRatio: 'none', 'aria-hidden': true }, shades);
  const names = h('ol');
  const caption = h('small');
  const timeAxis = h('div.axis');
  const node = h('figure.heat', h('figcaption', title, caption), names, svg, timeAxis);

  function rowLabel({ key, name, values, isNested }) {
    const sum = values.reduce((all, value) => all + value, 0);
    const label = [h('span', name), h('small', format(sum))];
    return h('li', { key, class: isNested && 'nested' }, button(label, { title: name, onclick: () => pick(key) }));
  }

  function draw(rows, times) {
    // All cells of one shade form a single path, which keeps the number of elements constant.
    const max = Math.max(1, ...rows.flatMap(({ values }) => values));
    const cells = shades.map(() => '');
    for (const [row, { values }] of rows.entries()) {
      for (const [column, value] of values.entries()) {
        if (value > 0) cells[Math.ceil(cells.length * Math.cbrt(value / max)) - 1] += `M${column} ${row}h1v1h-1z`;
      }
    }
    shades.forEach((shade, level) => shade.setAttribute('d', cells[level]));
    svg.setAttribute('viewBox', `0 0 ${times.length || 1} ${rows.length || 1}`);

    update(timeAxis, axis(times[0], times.at(-1) + MINUTE));
    update(names, rows.map(rowLabel));

    svg.onpointermove = ({ clientX, clientY }) => {
      const { left, top, width, height } = svg.getBoundingClientRect();
      const column = Math.floor(((clientX - left) / width) * times.length);
      const row = rows[Math.floor(((clientY - top) / height) * rows.length)];
      if (row && times[column]) update(caption, `${row.name} · ${format(row.values[column])} · ${time(times[column])}`);
    };
  }

  return { node, draw };
}

const tone = (at) => ({ '--tone': `var(--tone-${at})` });

// Renders `[label, value]` pairs as one bar. Each position has its own colour, as in `legend`.
export function stackedBar(parts, format) {
  const titles = parts.map(([label, value]) => value > 0 && `${label}: ${format(value)}`);
  const total = parts.reduce((all, [, value]) => all + value, 0);
  const segment = ([, value], at) =>
    value > 0 && h('span', { title: titles[at], style: { ...tone(at), 'flex-grow': (100 * value) / total } });
  return h('div.stack', { role: 'img', 'aria-label': titles.filter(Boolean).join(', ') }, parts.map(segment));
}

export const legend = (labels) =>
  h('ul.legend', labels.map((label, at) => h('li', { style: tone(at) }, label)));
