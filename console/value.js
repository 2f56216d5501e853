// Reads, displays and compares values. Values can be large, so they are rendered incrementally.

import { decodeKey, displayKey, encodeKey, fromBase64, request } from './api.js';
import { diff } from './diff.js';
import { button, copy, count, h } from './dom.js';
import { addTexts, t } from './i18n.js';

// Fields per protobuf message.
const MAX_FIELDS = 20_000;
// Unchanged characters of a line shown on each side of a difference.
const MAX_CONTEXT = 400;

addTexts('', {
  text: ['text', '文本'],
  binary: ['binary', '二进制'],
});
addTexts('value.', {
  versions: ['Versions', '版本'],
  same: ['{n} unchanged lines', '{n} 行相同'],
  equal: ['Both versions are the same.', '两个版本相同。'],
  equalValues: ['Both values are the same.', '两个值相同。'],
  leased: ['Lease {lease}', '租约 {lease}'],
  unleased: ['No lease', '没有租约'],
  exact: ['Compare without formatting', '不经格式化直接对比'],
  saved: ['Saved', '已保存'],
  show: ['Show value', '显示值'],
  copy: ['Copy value', '复制值'],
  download: ['Download', '下载'],
});
addTexts('error.', {
  misnamed: ['Browsers cannot request a key with this name; use kvorum get', '浏览器无法请求此名称的键，请使用 kvorum get'],
});

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

export const encodeText = (text) => new TextEncoder().encode(text);

// Returns the value of an item or version, or null if the key did not exist.
export function valueBytes({ value, value_base64: base64 } = {}) {
  if (value !== undefined) return encodeText(value);
  return base64 === undefined ? null : fromBase64(base64);
}

// Decodes bytes as text. Returns null for invalid UTF-8 or control characters.
export function decodeText(bytes) {
  try {
    const text = decoder.decode(bytes);
    return /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

const hex = (bytes, between = ' ') => Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join(between);

// Parses a protobuf message into fields `{ number, type, value }`. Returns null if it is malformed.
function parseProtobuf(bytes = new Uint8Array()) {
  const found = [];
  let at = 0;

  // Reads a varint. An overlong or truncated one moves `at` past the end, which makes the message malformed.
  function varint() {
    let value = 0n;
    for (let shift = 0n; shift < 70n; shift += 7n) {
      const byte = bytes[at];
      at += 1;
      value |= BigInt(byte & 127) << shift;
      if (byte < 128) return value;
    }
    at = Infinity;
    return value;
  }

  while (at < bytes.length) {
    const tag = Number(varint());
    const number = Math.floor(tag / 8);
    const type = tag % 8;
    if (!number || ![0, 1, 2, 5].includes(type) || found.length > MAX_FIELDS) return null;

    // Wire type 0 is a varint, 2 has a length prefix, and 1 and 5 have fixed lengths.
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

// Unwraps the protobuf envelope of a Kubernetes object. Returns a falsy value for anything else.
function parseEnvelope(bytes) {
  if (hex(bytes.subarray(0, 4)) !== '6b 38 73 00') return null;
  const part = (fields, number) => fields?.find((one) => one.number === number && one.type === 2)?.value;

  const outer = parseProtobuf(bytes.subarray(4));
  const names = parseProtobuf(part(outer, 1));
  const [version, kind] = [1, 2].map((number) => decodeText(part(names, number) ?? encodeText('')));
  const object = parseProtobuf(part(outer, 2));
  return kind && object && { version, kind, object };
}

// Returns `JSON`, `text`, `Kubernetes` or `binary`.
export function detectFormat(bytes) {
  const text = decodeText(bytes);
  if (text === null) return parseEnvelope(bytes) ? 'Kubernetes' : 'binary';
  try {
    if (/^\s*[[{]/.test(text) && JSON.parse(text)) return 'JSON';
  } catch {
    // Not valid JSON.
  }
  return 'text';
}

// Returns the parser's message if the bytes are not valid JSON.
export function jsonError(bytes) {
  try {
    JSON.parse(decoder.decode(bytes));
    return null;
  } catch ({ message }) {
    return message;
  }
}

// Starts an indented line. Very deep levels stay on one line, or the output would be mostly spaces.
const indented = (depth) => (depth < 50 ? `\n${'  '.repeat(depth)}` : '');

// Matches a string (with the colon, if it is a name), an empty array or object, punctuation, or a literal.
const TOKEN = /("[^"\\]*(?:\\.[^"\\]*)*")(\s*:)?|[[{]\s*[\]}]|[[\]{},]|[^\s"[\]{},:]+/g;

// Pretty-prints JSON. Works on the text, so that numbers of any length stay exact.
function* jsonParts(bytes) {
  let depth = 0;
  let plain = '';
  for (const [token, string, isName] of decodeText(bytes).matchAll(TOKEN)) {
    if (isName || /^[-\dtfn]/.test(token)) {
      yield [plain];
      yield [string ?? token, isName ? 'b' : 'i'];
      plain = isName ? ': ' : '';
    } else if (string) {
      plain += string;
    } else if (token.length > 1) {
      // An empty array or object stays on its line.
      plain += token[0] + token.at(-1);
    } else if (token === ',') {
      plain += `,${indented(depth)}`;
    } else if ('[{'.includes(token)) {
      depth += 1;
      plain += token + indented(depth);
    } else {
      depth -= 1;
      plain += indented(depth) + token;
    }

    // Keep the parts small, so that rendering can stop at the end of a page.
    if (plain.length > 4_096) {
      yield [plain];
      plain = '';
    }
  }
  yield [plain];
}

// Renders a protobuf message without its schema, guessing whether bytes are text or a nested message. A printable
// message starts with a newline, the tag of field 1.
function* messageParts(fields, depth) {
  for (const { number, type, value } of fields) {
    yield [`${indented(depth)}${number}:`, 'b'];

    const text = type === 2 && decodeText(value);
    const inner = depth < 40 && (text === null || text[0] === '\n') && parseProtobuf(value);
    if (inner) yield* messageParts(inner, depth + 1);
    else if (text === null) yield [` ${hex(value)}`, 'i'];
    else if (type !== 2) yield [` ${type ? `0x${hex(value.toReversed(), '')}` : value}`, 'i'];
    else if (text.includes('\n')) yield [` |\n${text}`.replaceAll('\n', indented(depth + 1))];
    else yield [` ${JSON.stringify(text)}`];
  }
}

// A generator for each format, which yields text and, optionally, the tag to wrap it in.
const RENDERERS = {
  JSON: jsonParts,
  *text(bytes) {
    yield [decodeText(bytes)];
  },
  *Kubernetes(bytes) {
    const { version, kind, object } = parseEnvelope(bytes);
    yield ['apiVersion: ', 'b'];
    yield [`${version}\n`];
    yield ['kind: ', 'b'];
    yield [kind];
    yield* messageParts(object, 0);
  },
  *binary(bytes) {
    for (let at = 0; at < bytes.length; at += 16) {
      const row = bytes.subarray(at, at + 16);
      yield [at.toString(16).padStart(6, '0'), 'i'];
      const text = String.fromCharCode(...row).replace(/[^ -~]/g, '·');
      const groups = [0, 4, 8, 12].map((from) => hex(row.subarray(from, from + 4), ''));
      yield [`  ${groups.join(' ').padEnd(37)}${text}\n`];
    }
  },
};

// Pretty-prints JSON, and returns other text unchanged.
export function indent(text) {
  const bytes = encodeText(text);
  return detectFormat(bytes) === 'JSON' ? linesOf(bytes, 'JSON').join('\n') : text;
}

function linesOf(bytes, format) {
  if (!bytes) return [];
  let all = '';
  for (const [text] of RENDERERS[format](bytes)) all += text;
  return all.split('\n');
}

// Appends the first page of `nodes` to `box`, and adds a button for more.
function paginate(box, nodes) {
  const more = button(t('more'), { onclick: next });

  // A page is measured in characters, with a fixed surcharge for each node.
  function next() {
    for (let budget = 60_000; budget > 0;) {
      const { done, value } = nodes.next();
      if (done) {
        if (document.activeElement === more) box.focus();
        more.remove();
        return;
      }
      box.append(value);
      budget -= 20 + (value.length ?? value.textContent.length);
    }
  }

  const container = h('div', box, more);
  next();
  return container;
}

function* nodesOf(parts) {
  for (const [text, tag] of parts) {
    for (let at = 0; at < text.length; at += 4_096) {
      const chunk = text.slice(at, at + 4_096);
      yield tag ? h(tag, chunk) : chunk;
    }
  }
}

export const valueView = (bytes, format) =>
  paginate(
    h('pre', { class: `value ${format}`, tabindex: 0, role: 'region', 'aria-label': t('value') }),
    nodesOf(RENDERERS[format](bytes)),
  );

function download(name, bytes) {
  const href = URL.createObjectURL(new Blob([bytes]));
  h('a', { href, download: displayKey(encodeKey(decodeKey(name).split('/').at(-1))) || 'value' }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

// Renders the buttons that copy and download a key's value.
export function exportButtons(name, bytes) {
  const text = decodeText(bytes);
  return [
    text !== null && button(t('value.copy'), { onclick: () => copy(text) }),
    button(t('value.download'), { onclick: () => download(name, bytes) }),
  ];
}

// Omits the middle of a long unchanged text, and with it the halves of any surrogate pair at the cut.
function shorten(text) {
  if (text.length <= 2 * MAX_CONTEXT) return text;
  return `${text.slice(0, MAX_CONTEXT)}…${text.slice(-MAX_CONTEXT)}`.replace(/\p{Cs}/gu, '');
}

// Escapes the characters that would make a change invisible.
const reveal = (text) =>
  text.replace(/(?![\t ])[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/gu, (char) =>
    char === '\r' ? '\\r' : `\\u{${char.codePointAt().toString(16)}}`,
  );

// A word is limited in length, so that a change in a long token can be located.
const wordsOf = (line) => line.match(/[\p{L}\p{M}\p{N}_]{1,40}|./gsu) ?? [];

// Renders a line's old and new text, either of which may be missing. What has changed is highlighted, and never cut.
function changedLine(old, now) {
  if (now === undefined) return [h('del', reveal(old)), null];
  if (old === undefined) return [null, h('ins', reveal(now))];

  const blocks = diff(wordsOf(old), wordsOf(now));
  const partsOf = (side) =>
    blocks.map((block) => (block.same ? shorten(block.same.join('')) : h('mark', reveal(block[side].join('')))));
  return [h('del', partsOf('old')), h('ins', partsOf('now'))];
}

function* rowsOf(blocks) {
  const row = (old, now, props) => h('div.pair', h('pre', old), h('pre', props, now));
  const same = (lines) => {
    const text = lines.map(shorten).join('\n');
    return row(text, text, { class: 'twin', 'aria-hidden': true });
  };

  for (const [at, block] of blocks.entries()) {
    // Of unchanged lines, show only the three next to a change.
    if (block.same) {
      const above = at ? 3 : 0;
      const below = at < blocks.length - 1 ? 3 : 0;
      const hidden = block.same.length - above - below;
      if (hidden > 1) {
        yield same(block.same.slice(0, above));
        yield h('p', t('value.same', { n: count(hidden) }));
        yield same(block.same.slice(above + hidden));
      } else {
        yield same(block.same);
      }
      continue;
    }

    // Split a long change into several rows, so that a page can end inside it.
    const { old, now } = block;
    const length = Math.max(old.length, now.length);
    for (let from = 0; from < length; from += 50) {
      const lineAt = (_, index) => changedLine(old[from + index], now[from + index]);
      const lines = Array.from({ length: Math.min(50, length - from) }, lineAt);
      yield row(lines.map(([deleted]) => deleted), lines.map(([, inserted]) => inserted));
    }
  }
}

// Renders the changed lines of two values in a format. Returns null if there are none.
function changesOf(old, now, format) {
  const blocks = diff(linesOf(old, format), linesOf(now, format));
  return blocks.some((block) => block.old) ? paginate(h('div', { tabindex: -1 }), rowsOf(blocks)) : null;
}

// Renders the title of a diff's side. It is marked like its lines, because a phone shows the sides below each other.
export const sideTitle = (label) => h('strong.side', label);

const leaseLine = (tag, lease) => h(tag, t(lease ? 'value.leased' : 'value.unleased', { lease }));

// Renders a side-by-side diff of two titled values, and of their leases. A null value is an absent key.
export function compare([oldTitle, old, oldLease], [nowTitle, now, nowLease]) {
  const leases =
    oldLease !== nowLease
    && h('div.pair', h('pre', old && leaseLine('del', oldLease)), h('pre', now && leaseLine('ins', nowLease)));

  const formats = new Set([old, now].filter(Boolean).map(detectFormat));
  const plain = formats.has('binary') || formats.has('Kubernetes') ? 'binary' : 'text';
  const [format] = formats.size === 1 ? formats : [plain];
  const exactChanges = () => changesOf(old, now, plain) ?? h('p', t(leases ? 'value.equalValues' : 'value.equal'));

  // Pretty-printing can hide differences, such as whitespace, so the exact ones are offered too.
  const pretty = format !== plain && changesOf(old, now, format);
  const showExact = ({ target }) => rows.replaceChildren(target.checked ? exactChanges() : pretty);
  const checkbox = h('input', { type: 'checkbox', onchange: showExact });
  const rows = h('div', pretty || exactChanges());

  return h(
    'div.diff',
    h('div.pair', h('div', oldTitle), h('div', nowTitle)),
    leases,
    rows,
    pretty && old && now && h('p', h('label', checkbox, ' ', t('value.exact'))),
  );
}

// Reading keys.

// Requests `/v1/kv` or `/v1/history` for a key. Browsers strip the segments `.` and `..` from paths.
export function keyRequest(method, endpoint, name, query, options) {
  if (/^\.\.?$/.test(name)) return { error: { code: 'misnamed', message: t('error.misnamed') } };
  return request(method, `/v1/${endpoint}/${name}?${query}`, options);
}

// Returns `{ bytes, revision, created, version, lease }` (null and 0 for an absent key), or `{ error }`.
export async function readKey(name, signal) {
  const { data, error, headers } = await keyRequest('GET', 'kv', name, '', { as: 'bytes', signal });
  // A proxy's 404 may have the same code, but not the revision at which the key is absent.
  if (error?.code === 'not_found' && headers.has('X-Kvorum-Revision')) return { bytes: null, revision: 0 };
  if (error) return { error };

  const header = (name) => headers.get(`X-Kvorum-${name}`);
  return {
    bytes: data,
    revision: headers.get('ETag').match(/\d+/)[0],
    created: header('Create-Revision'),
    version: header('Version'),
    lease: header('Lease'),
  };
}
