// Values: how they are shown and compared, part by part as they can be large, and written so that nobody's change is
// lost.

import { bytesOf, call } from './api.js';
import { button, count, dialog, h } from './dom.js';
import { add, explain, t } from './i18n.js';

// Beyond EDITS lines that differ, all between them count as changed. A message has up to FIELDS.
const [EDITS, FIELDS] = [1_000, 20_000];
// LONG is how much of a line stands beside a difference.
const LONG = 400;

add('', {
  text: ['text', '文本'],
  binary: ['binary', '二进制'],
});
add('value.', {
  versions: ['Versions', '版本'],
  same: ['{n} unchanged lines', '{n} 行相同'],
  equal: ['Both versions are the same.', '两个版本相同。'],
  saved: ['Saved', '已保存'],
  other: ['Somebody else has changed this key', '其他人已修改此键'],
  theirs: ['Their version', '对方的版本'],
  gone: ['They deleted the key', '对方已删除此键'],
  yours: ['Your version', '您的版本'],
  back: ['Continue editing', '继续编辑'],
  keep: ['Keep theirs', '保留对方的'],
  over: ['Overwrite theirs', '覆盖对方的'],
});
add('error.', {
  misnamed: ['Browsers cannot ask for a key of this name; use kvorum get', '浏览器无法请求此名称的键，请使用 kvorum get'],
});

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

export const bytesIn = (text) => new TextEncoder().encode(text);

// bytesAt gives the value of an item or a version, or null if the key was not there.
export function bytesAt({ value, value_base64: base64 } = {}) {
  if (value !== undefined) return bytesIn(value);
  return base64 === undefined ? null : bytesOf(base64);
}

// textIn gives bytes as text, or null if they are none: not UTF-8, or with control characters.
export function textIn(bytes) {
  try {
    const text = decoder.decode(bytes);
    return /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

const hex = (bytes, between = ' ') => Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join(between);

// fieldsOf reads a message of protobuf as `{ number, type, value }`, or gives null if the bytes are none.
function fieldsOf(bytes = new Uint8Array()) {
  const found = [];
  let at = 0;
  const varint = () => {
    let value = 0n;
    for (let shift = 0n; shift < 70n; shift += 7n) {
      const byte = bytes[at];
      at += 1;
      value |= BigInt(byte & 127) << shift;
      if (byte < 128) return value;
    }
    at = Infinity;
    return value;
  };
  while (at < bytes.length) {
    const tag = Number(varint());
    const [number, type] = [Math.floor(tag / 8), tag % 8];
    if (!number || ![0, 1, 2, 5].includes(type) || found.length > FIELDS) return null;
    let value = type === 0 && BigInt.asIntN(64, varint());
    if (type) {
      const length = type === 2 ? Number(varint()) : { 1: 8, 5: 4 }[type];
      value = bytes.subarray(at, at + length);
      at += length;
    }
    found.push({ number, type, value });
  }
  return at === bytes.length ? found : null;
}

// envelopeOf opens what Kubernetes puts around its objects, or gives null if it is something else.
function envelopeOf(bytes) {
  if (hex(bytes.subarray(0, 4)) !== '6b 38 73 00') return null;
  const part = (fields, number) => fields?.find((one) => one.number === number && one.type === 2)?.value;
  const outer = fieldsOf(bytes.subarray(4));
  const names = fieldsOf(part(outer, 1));
  const [version, kind] = [1, 2].map((number) => textIn(part(names, number) ?? bytesIn('')));
  const object = fieldsOf(part(outer, 2));
  return kind && object && { version, kind, object };
}

// formOf tells whether bytes are `JSON`, `text`, `Kubernetes` or `binary`.
export function formOf(bytes) {
  const text = textIn(bytes);
  if (text === null) return envelopeOf(bytes) ? 'Kubernetes' : 'binary';
  try {
    if (/^\s*[[{]/.test(text) && JSON.parse(text)) return 'JSON';
  } catch {
    // It only begins like JSON.
  }
  return 'text';
}

// indented begins a line. Levels deeper than anybody looks share one, which would be mostly spaces.
const indented = (depth) => (depth < 50 ? `\n${'  '.repeat(depth)}` : '');

// TOKEN is a string with the colon of a name, an empty list or object, a sign, or a number or word.
const TOKEN = /("[^"\\]*(?:\\.[^"\\]*)*")(\s*:)?|[[{]\s*[\]}]|[[\]{},]|[^\s"[\]{},:]+/g;

// jsonParts sets line breaks into JSON. It reads the text itself, so that numbers of any length stay exact.
function* jsonParts(bytes) {
  let [depth, plain] = [0, ''];
  for (const [token, string, isName] of textIn(bytes).matchAll(TOKEN)) {
    if (isName || /^[-\dtfn]/.test(token)) {
      yield [plain];
      yield [string ?? token, isName ? 'b' : 'i'];
      plain = isName ? ': ' : '';
    } else if (string) plain += string;
    else if (token.length > 1) plain += token[0] + token.at(-1);
    else if (token === ',') plain += `,${indented(depth)}`;
    else if ('[{'.includes(token)) plain += token + indented((depth += 1));
    else plain += indented((depth -= 1)) + token;
    if (plain.length > 4_096) {
      yield [plain];
      plain = '';
    }
  }
  yield [plain];
}

// messageParts shows a message without its schema, by which bytes may be text or a message. A message that is printable
// begins with a line break.
function* messageParts(fields, depth) {
  for (const { number, type, value } of fields) {
    yield [`${indented(depth)}${number}:`, 'b'];
    const text = type === 2 && textIn(value);
    const inner = depth < 40 && (text === null || text[0] === '\n') && fieldsOf(value);
    if (inner) yield* messageParts(inner, depth + 1);
    else if (text === null) yield [` ${hex(value)}`, 'i'];
    else if (type !== 2) yield [` ${type ? `0x${hex(value.toReversed(), '')}` : value}`, 'i'];
    else if (text.includes('\n')) yield [` |\n${text}`.replaceAll('\n', indented(depth + 1))];
    else yield [` ${JSON.stringify(text)}`];
  }
}

// PARTS gives the parts of each form: text, and perhaps the element that it stands in.
const PARTS = {
  JSON: jsonParts,
  * text(bytes) {
    yield [textIn(bytes)];
  },
  * Kubernetes(bytes) {
    const { version, kind, object } = envelopeOf(bytes);
    yield ['apiVersion: ', 'b'];
    yield [`${version}\n`];
    yield ['kind: ', 'b'];
    yield [kind];
    yield* messageParts(object, 0);
  },
  * binary(bytes) {
    for (let at = 0; at < bytes.length; at += 16) {
      const row = bytes.subarray(at, at + 16);
      yield [at.toString(16).padStart(6, '0'), 'i'];
      const text = String.fromCharCode(...row).replace(/[^ -~]/g, '·');
      yield [`  ${[0, 4, 8, 12].map((from) => hex(row.subarray(from, from + 4), '')).join(' ').padEnd(37)}${text}\n`];
    }
  },
};

// indent gives JSON with line breaks, and other text as it is.
export const indent = (text) => (formOf(bytesIn(text)) === 'JSON' ? linesOf(bytesIn(text), 'JSON').join('\n') : text);

function linesOf(bytes, form) {
  let all = '';
  for (const [text] of bytes ? PARTS[form](bytes) : []) all += text;
  return bytes ? all.split('\n') : [];
}

// unroll puts nodes into a box until there is enough to read, and has a button for more.
function unroll(box, nodes) {
  const more = button(t('more'), { onclick: next });
  function next() {
    for (let room = 60_000; room > 0;) {
      const { done, value } = nodes.next();
      if (done) {
        if (document.activeElement === more) box.focus();
        more.remove();
        return;
      }
      box.append(value);
      room -= 20 + (value.length ?? value.textContent.length);
    }
  }
  const whole = h('div', box, more);
  next();
  return whole;
}

function* nodesOf(parts) {
  for (const [text, tag] of parts) {
    for (let at = 0; at < text.length; at += 4_096) {
      const piece = text.slice(at, at + 4_096);
      yield tag ? h(tag, piece) : piece;
    }
  }
}

export const valueView = (bytes, form) => unroll(
  h('pre', { class: `value ${form}`, tabindex: 0, role: 'region', 'aria-label': t('value') }),
  nodesOf(PARTS[form](bytes)));

// wayThrough finds the fewest lines to take out and put in, by Myers' algorithm, the last first, or gives null.
function wayThrough(isEqual, width, height) {
  // At k stands how far one comes with `k - EDITS - 1` more lines taken out than put in, and by which way.
  const [far, ways] = [new Int32Array(2 * EDITS + 3), []];
  for (let edits = 0; edits <= EDITS; edits += 1) {
    const [low, high] = [EDITS + 1 - edits, EDITS + 1 + edits];
    for (let k = low; k <= high; k += 2) {
      const isIn = k === low || (k !== high && far[k - 1] < far[k + 1]);
      const from = isIn ? k + 1 : k - 1;
      let [x, ahead] = [far[from] + !isIn, k - EDITS - 1];
      const way = edits && { isIn, at: isIn ? x - ahead - 1 : x - 1, before: ways[from] };
      while (x < width && x - ahead < height && isEqual(x, x - ahead)) x += 1;
      [far[k], ways[k]] = [x, way];
      if (x >= width && x - ahead >= height) return way;
    }
  }
  return null;
}

// diff gives the lines of two texts in order as blocks: `{ same }`, or `{ old, now }`.
function diff(old, now) {
  let [from, oldEnd, nowEnd] = [0, old.length, now.length];
  while (from < oldEnd && from < nowEnd && old[from] === now[from]) from += 1;
  while (from < oldEnd && from < nowEnd && old[oldEnd - 1] === now[nowEnd - 1]) [oldEnd, nowEnd] = [oldEnd - 1, nowEnd - 1];
  const [out, put] = [new Uint8Array(old.length), new Uint8Array(now.length)];
  let way = wayThrough((x, y) => old[from + x] === now[from + y], oldEnd - from, nowEnd - from);
  if (way === null) [out.fill(1, from, oldEnd), put.fill(1, from, nowEnd)];
  for (; way; way = way.before) (way.isIn ? put : out)[from + way.at] = 1;

  const blocks = [];
  for (let [x, y] = [0, 0]; x < old.length || y < now.length;) {
    const [a, b] = [x, y];
    while (out[x]) x += 1;
    while (put[y]) y += 1;
    if (x > a || y > b) blocks.push({ old: old.slice(a, x), now: now.slice(b, y) });
    const c = x;
    while (x < old.length && !out[x] && !put[y]) [x, y] = [x + 1, y + 1];
    if (x > c) blocks.push({ same: old.slice(c, x) });
  }
  return blocks;
}

const start = (text) => (text.length > LONG ? `${text.slice(0, LONG)}…` : text);
const end = (text) => (text.length > LONG ? `…${text.slice(-LONG)}` : text);

const isInWord = (letter) => /\w/.test(letter);

// lineOf marks in a line the words in which it differs from the other one, if there is one.
function lineOf(tag, line, other) {
  if (other === undefined) return h(tag, start(line));
  const most = Math.min(line.length, other.length);
  let [from, to] = [0, 0];
  while (from < most && line[from] === other[from]) from += 1;
  while (from > 0 && isInWord(line[from - 1])) from -= 1;
  while (to < most - from && line.at(-1 - to) === other.at(-1 - to)) to += 1;
  while (to > 0 && isInWord(line.at(-to))) to -= 1;
  const till = line.length - to;
  return h(tag, end(line.slice(0, from)), h('mark', start(line.slice(from, till))), start(line.slice(till)));
}

function* rowsOf(blocks) {
  const row = (old, now, given) => h('div.pair', h('pre', old), h('pre', given, now));
  const same = (lines) => {
    const text = lines.map(start).join('\n');
    return row(text, text, { class: 'twin', 'aria-hidden': true });
  };
  for (const [at, block] of blocks.entries()) {
    if (block.same) {
      const [above, below] = [at ? 3 : 0, at < blocks.length - 1 ? 3 : 0];
      const hidden = block.same.length - above - below;
      if (hidden > 1) {
        yield same(block.same.slice(0, above));
        yield h('p', t('value.same', { n: count(hidden) }));
        yield same(block.same.slice(above + hidden));
      } else yield same(block.same);
      continue;
    }
    const { old, now } = block;
    for (let from = 0; from < Math.max(old.length, now.length); from += 50) {
      const side = (tag, lines, others) =>
        lines.slice(from, from + 50).map((line, index) => lineOf(tag, line, others[from + index]));
      yield row(side('del', old, now), side('ins', now, old));
    }
  }
}

// compare shows two values side by side, each with its title. A value that is null is of no key.
export function compare([oldTitle, old], [nowTitle, now]) {
  const forms = new Set([old, now].filter(Boolean).map(formOf));
  const plain = forms.has('binary') || forms.has('Kubernetes') ? 'binary' : 'text';
  let rows = h('p', t('value.equal'));
  // Two values can differ in what their common form does not show, such as spaces.
  for (const form of forms.size === 1 ? [...forms, plain] : [plain]) {
    const blocks = diff(linesOf(old, form), linesOf(now, form));
    if (!blocks.some((block) => block.old)) continue;
    rows = unroll(h('div', { tabindex: -1 }), rowsOf(blocks));
    break;
  }
  return h('div.diff', h('div.pair', h('div', oldTitle), h('div', nowTitle)), rows);
}

// Keys.

// ask calls `/v1/kv` or `/v1/history` for a key. Browsers cut the names `.` and `..` out of paths.
export const ask = (method, place, name, query, options) =>
  (/^\.\.?$/.test(name) ? { error: { code: 'misnamed', message: t('error.misnamed') } }
    : call(method, `/v1/${place}/${name}?${query}`, options));

// readKey gives `{ bytes, revision, created, version, lease }`, with null and 0 if there is no key, or `{ error }`.
export async function readKey(name, signal) {
  const { data, error, headers } = await ask('GET', 'kv', name, '', { as: 'bytes', signal });
  // A proxy's 404 may have the same code, but not the revision at which the key is absent.
  if (error) return error.code === 'not_found' && headers.has('X-Kvorum-Revision') ? { bytes: null, revision: 0 } : { error };
  const told = (header) => headers.get(`X-Kvorum-${header}`);
  return {
    bytes: data, revision: headers.get('ETag').match(/\d+/)[0],
    created: told('Create-Revision'), version: told('Version'), lease: told('Lease'),
  };
}

// choose asks which of two changes is to stay.
function choose(theirs, bytes) {
  const answer = (words, choice, kind) => button(t(`value.${words}`), { class: kind, onclick: () => node.close(choice) });
  const node = dialog(t('value.other'),
    compare([t(theirs ? 'value.theirs' : 'value.gone'), theirs], [t('value.yours'), bytes]),
    h('div.actions', answer('back', ''), answer('keep', 'theirs', 'main'), answer('over', 'yours', 'bad')));
  return node.closed;
}

// put writes a value if the key is still at the revision that is known, and else has somebody choose. It gives
// `{ stays }`, which is `yours`, `theirs`, or '' to go on editing, or `{ wrong }`, the words for an error.
export async function put(name, bytes, known) {
  for (;;) {
    const { revision, lease } = known;
    // A key that is written without its lease would lose it.
    const { ok, error } = await ask('PUT', 'kv', name, lease ? `lease=${lease}` : '', {
      body: bytes, headers: revision ? { 'If-Match': `"${revision}"` } : { 'If-None-Match': '*' },
    });
    if (ok) return { stays: 'yours' };
    if (error.code === 'condition_failed') known = await readKey(name);
    if (error.code !== 'condition_failed' || known.error) return { wrong: explain(known.error ?? error) };
    const stays = await choose(known.bytes, bytes);
    if (stays !== 'yours') return { stays };
  }
}
