// Line charts and a heat map, each of a few paths, with their scales.

import { button, clock, h, s, time, update } from './dom.js';

const MINUTE = 60_000;

// axis labels round minutes.
function axis(from, to) {
  const step = MINUTE * [1, 2, 5, 10, 15].find((minutes) => to - from <= 5 * minutes * MINUTE || minutes === 15);
  const ticks = [];
  for (let at = Math.ceil(from / step) * step; at < to; at += step) {
    ticks.push(h('small', { style: { left: `${(100 * (at - from)) / (to - from)}%` } }, clock(at)));
  }
  return ticks;
}

// roundUp gives the top of a scale, whose half is a round number too.
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find((digit) => digit * power >= value);
}

// runs are the parts of a line, between times without figures.
function runs(points, at, gap) {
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

// lineChart has one line, or two with `names`; `write` writes a value, `least` is the least value at the top,
// and charts with the same list `linked` share their pointer, which arrows move too. It gives `{ node, draw(points, given) }`,
// with points `{ time, values }`. Given are the times `from` and `to`, the `step` of points, a `note` on their source, and
// `gaps` `{ level, from, to }`, which are shaded.
export function lineChart({ title, names = [''], write, least = 1, linked = [] }) {
  let [points, note, from, to] = [[], '', 0, 1];
  let chosen = null;
  const [area, mark, shades, scale, times] = [s('path.area'), s('path.mark'), s('g'), h('div.scale'), h('div.axis')];
  const lines = names.map((_, at) => s(`path.line-${at}`));
  const values = names.map(() => h('strong'));
  const moment = h('small');
  const plot = h('div.plot', { tabindex: 0, role: 'slider', 'aria-label': title },
    s('svg', { viewBox: '0 0 600 100', preserveAspectRatio: 'none', 'aria-hidden': true },
      shades, s('path.grid', { d: 'M0 0H600M0 50H600' }), area, lines, mark), scale);
  const node = h('figure.chart', h('figcaption', title, moment),
    h('p', names.map((name, at) => h('span', values[at], name && h('small', name)))), plot, times);

  const x = (at) => (((at - from) / (to - from)) * 600).toFixed(1);

  function read() {
    const near = (point) => Math.abs(point.time - chosen);
    const point = chosen === null || !points.length ? points.at(-1) : points.reduce((best, one) => (near(one) < near(best) ? one : best));
    if (!point) return;
    const told = names.map((_, at) => (point.values[at] == null ? '–' : write(point.values[at])));
    values.forEach((value, at) => update(value, told[at]));
    update(moment, chosen === null ? note : time(point.time));
    mark.setAttribute('d', chosen === null ? '' : `M${x(point.time)} 0V100`);
    plot.ariaValueMax = points.length;
    plot.ariaValueNow = points.indexOf(point) + 1;
    plot.ariaValueText = `${names.map((name, at) => `${name} ${told[at]}`).join(', ')}, ${time(point.time)}`;
  }

  linked.push((when) => {
    chosen = when;
    read();
  });
  const choose = (when) => linked.forEach((chart) => chart(when));
  plot.onpointermove = ({ clientX }) => {
    const { left, width } = plot.getBoundingClientRect();
    if (points.length) choose(from + ((clientX - left) / width) * (to - from));
  };
  plot.onpointerleave = () => choose(null);
  plot.onblur = plot.onpointerleave;
  plot.onkeydown = (event) => {
    const now = plot.ariaValueNow - 1;
    const next = { ArrowLeft: now - 1, ArrowRight: now + 1, Home: 0, End: points.length - 1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    if (points[next]) choose(points[next].time);
  };

  function draw(all, given) {
    ({ note, from, to } = given);
    points = all;
    const [top, gap] = [roundUp(Math.max(least, ...points.flatMap((point) => point.values))), given.step];
    update(scale, [top, top / 2].map((value) => h('small', write(value))), h('small', 0));
    update(times, axis(from, to));
    update(shades, given.gaps.map((one) => s('path', { class: `gap ${one.level}`, d: `M${x(Math.max(from, one.from))} 0V100H${x(one.to)}V0z` })));
    const y = (value) => (100 - (value / top) * 100).toFixed(1);
    const trace = (run, at) => run.map((point) => `${x(point.time)} ${y(point.values[at])}`).join('L');
    // A moment alone would be no line, so each ends with one that goes nowhere.
    lines.forEach((line, at) => line.setAttribute('d', runs(points, at, gap).map((run) => `M${trace(run, at)}h0`).join('')));
    area.setAttribute('d', runs(points, 0, gap).map((run) => `M${x(run[0].time)} 100L${trace(run, 0)}V100Z`).join(''));
    read();
  }
  return { node, draw };
}

// heatMap shows how much there was, by rows and over time, in shades of the cube root, so that small values show too.
// `pick` gets the chosen row's key. It gives `{ node, draw(rows, times) }`, with rows `{ key, name, values }`.
export function heatMap({ title, write, pick }) {
  const shades = [0.12, 0.2, 0.3, 0.42, 0.55, 0.7, 0.85, 1].map((opacity) => s('path', { opacity }));
  const field = s('svg', { preserveAspectRatio: 'none', 'aria-hidden': true }, shades);
  const [names, moment, clocks] = [h('ol'), h('small'), h('div.axis')];
  const node = h('figure.heat', h('figcaption', title, moment), names, field, clocks);

  function draw(rows, times) {
    const most = Math.max(1, ...rows.flatMap(({ values }) => values));
    const cells = shades.map(() => '');
    rows.forEach(({ values }, row) => values.forEach((value, column) => {
      if (value > 0) cells[Math.ceil(cells.length * Math.cbrt(value / most)) - 1] += `M${column} ${row}h1v1h-1z`;
    }));
    shades.forEach((shade, level) => shade.setAttribute('d', cells[level]));
    field.setAttribute('viewBox', `0 0 ${times.length || 1} ${rows.length || 1}`);
    update(clocks, axis(times[0], times.at(-1) + MINUTE));
    update(names, rows.map(({ key, name, values }) => {
      const sum = values.reduce((all, value) => all + value, 0);
      return h('li', { key }, button([h('span', name), h('small', write(sum))], { title: name, onclick: () => pick(key) }));
    }));
    field.onpointermove = ({ clientX, clientY }) => {
      const { left, top, width, height } = field.getBoundingClientRect();
      const column = Math.floor(((clientX - left) / width) * times.length);
      const row = rows[Math.floor(((clientY - top) / height) * rows.length)];
      if (row && times[column]) update(moment, `${row.name} · ${write(row.values[column])} · ${time(times[column])}`);
    };
  }
  return { node, draw };
}
