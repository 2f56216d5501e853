// The dialog that edits or creates a key. It saves the text or the file, whichever it shows as chosen.

import { displayKey, nameOf, parseName } from './api.js';
import { button, confirmDialog, dialog, field, form, h, input, toast, update } from './dom.js';
import { addTexts, t } from './i18n.js';
import { decodeText, detectFormat, encodeText, indent, jsonError } from './value.js';
import { put } from './write.js';

/** @typedef {import('./write.js').Expected & { bytes: Uint8Array | null }} Version */

addTexts('editor.', {
  new: ['New key', '新建键'],
  escapes: ['This name has escapes, which stand for bytes or characters. For a backslash itself, type ', '此名称含有转义序列，代表字节或字符。如需反斜杠本身，请输入 '],
  file: ['Or load the value from a file', '或从文件读取值'],
  upload: ['Load the value from a file', '从文件读取值'],
  chosen: ['The file will be saved, not the text. Edit the text to save that instead.', '将保存文件而非文本。编辑文本即可改为保存文本。'],
  unreadable: ['The file has changed or cannot be read. Choose it again.', '文件已更改或无法读取，请重新选择。'],
  binary: ['This value is binary, so it cannot be edited as text.', '此值为二进制，无法作为文本编辑。'],
  mixed: ['A text box would change the line endings of this value. Download it, and edit the file.', '文本框会改变此值的换行符。请下载后编辑文件。'],
  crlf: ['Lines are saved with CRLF endings, as in the current value.', '与当前值一样，各行以 CRLF 结尾保存。'],
  indent: ['Indent JSON', '缩进 JSON'],
  invalid: ['The new value is not valid JSON', '新值不是有效的 JSON'],
  breaks: ['The current value is JSON, so its clients may fail to read the new one.', '当前值是 JSON，客户端可能无法读取新值。'],
  anyway: ['Save anyway', '仍然保存'],
});

/**
 * Returns the line ending of a text, or null if a textarea, which reports only LF, could not reproduce the text.
 * @param {string} text
 */
function lineEndingOf(text) {
  if (!text.includes('\r')) return '\n';
  return /\r(?!\n)|(?<!\r)\n/.test(text) ? null : '\r\n';
}

/**
 * Renders the field for the name of a new key.
 * @param {string} dir
 */
function nameField(dir) {
  const hint = h('span');
  const box = input({ name: 'name', required: true, value: displayKey(dir), oninput: explainEscapes });

  function explainEscapes() {
    const hasEscapes = parseName(box.value) !== nameOf(box.value.toWellFormed());
    update(hint, hasEscapes && [t('editor.escapes'), h('code', '\\x5c')]);
  }

  explainEscapes();
  return field(t('key'), box, hint);
}

/**
 * Renders the fields for a value. `read` returns the entered value, or null if the file cannot be read.
 * @param {Uint8Array | null} bytes
 * @returns {{ fields: unknown[], read: () => Promise<Uint8Array | null> }}
 */
function valueFields(bytes) {
  const text = bytes ? decodeText(bytes) : '';
  const ending = text === null ? null : lineEndingOf(text);
  const picker = input({ type: 'file', name: 'file', required: !ending });
  const readFile = () => picker.files[0].arrayBuffer().then((buffer) => new Uint8Array(buffer), () => null);

  if (!ending) {
    const reason = h('p', t(text === null ? 'editor.binary' : 'editor.mixed'));
    return { fields: [reason, field(t('editor.upload'), picker)], read: readFile };
  }

  const area = h('textarea.edit', { rows: 18, spellcheck: 'false', value: text, oninput: chooseText });
  const fileHint = h('span', { role: 'status' });
  picker.onchange = showChoice;

  function showChoice() {
    const hasFile = picker.files.length > 0;
    area.classList.toggle('unused', hasFile);
    update(fileHint, hasFile && t('editor.chosen'));
  }

  function chooseText() {
    picker.value = '';
    showChoice();
  }

  function indentText() {
    area.value = indent(area.value);
    chooseText();
  }

  const fields = [
    field(t('value'), area, ending !== '\n' && t('editor.crlf')),
    bytes && detectFormat(bytes) === 'JSON' && button(t('editor.indent'), { onclick: indentText }),
    field(t('editor.file'), picker, fileHint),
  ];
  const read = async () => (picker.files.length ? readFile() : encodeText(area.value.replaceAll('\n', ending)));
  return { fields, read };
}

/**
 * Asks before JSON is replaced with something else, which is probably a typing error. Returns whether to save.
 * @param {Uint8Array | null} old
 * @param {Uint8Array} value
 */
async function confirmFormat(old, value) {
  const problem = old && detectFormat(old) === 'JSON' && jsonError(value);
  if (!problem) return true;
  const warning = [t('editor.breaks'), h('code.reason', problem)];
  return confirmDialog(t('editor.invalid'), warning, t('editor.anyway'), 'bad');
}

/**
 * Opens the editor for a version of a key, or for a new key in `dir` if `name` is empty. Returns the key's name once it
 * is saved or the user has kept another client's version, and otherwise ''.
 * @param {string} name
 * @param {Version} version
 * @param {string} [dir]
 * @returns {Promise<string>}
 */
export function editKey(name, version, dir = '') {
  const { fields, read } = valueFields(version.bytes);

  async function save(values) {
    const value = await read();
    if (!value) return t('editor.unreadable');
    if (!(await confirmFormat(version.bytes, value))) return null;

    const target = name || parseName(values.name);
    const { winner, errorText } = await put(target, value, version);
    if (!winner) return errorText;
    node.close(target);
    if (winner === 'yours') toast(t('value.saved'), 'ok');
    return null;
  }

  const node = dialog(displayKey(name) || t('editor.new'), form(t('save'), save, [!name && nameField(dir), fields]));
  return node.closed;
}
