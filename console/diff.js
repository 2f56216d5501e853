// Finds the difference between two lists of lines or words.

/** @typedef {{ isInsert: boolean, at: number, before: Edit | 0 }} Edit */

// Beyond this many edits, a diff treats the whole differing range as changed.
const MAX_EDITS = 1_000;

/**
 * Finds the shortest edit script with Myers' algorithm, last edit first. Returns null beyond MAX_EDITS.
 * @param {(x: number, y: number) => boolean} isEqual
 * @param {number} width
 * @param {number} height
 * @returns {Edit | 0 | null}
 */
function shortestEdit(isEqual, width, height) {
  // Index k holds the furthest x on diagonal `k - MAX_EDITS - 1`, and the path to it.
  const furthest = new Int32Array(2 * MAX_EDITS + 3);
  const paths = [];
  for (let edits = 0; edits <= MAX_EDITS; edits += 1) {
    const low = MAX_EDITS + 1 - edits;
    const high = MAX_EDITS + 1 + edits;
    for (let k = low; k <= high; k += 2) {
      // Extend the path of the neighbouring diagonal that reaches further, by one insertion or deletion.
      const isInsert = k === low || (k !== high && furthest[k - 1] < furthest[k + 1]);
      const from = isInsert ? k + 1 : k - 1;
      const ahead = k - MAX_EDITS - 1;
      let x = isInsert ? furthest[from] : furthest[from] + 1;
      const edit = edits && { isInsert, at: isInsert ? x - ahead - 1 : x - 1, before: paths[from] };

      // Equal items cost no edit.
      while (x < width && x - ahead < height && isEqual(x, x - ahead)) x += 1;
      furthest[k] = x;
      paths[k] = edit;
      if (x >= width && x - ahead >= height) return edit;
    }
  }
  return null;
}

/**
 * Returns `{ deleted, inserted }`, with a flag for each item of `old` and of `now`.
 * @param {string[]} old
 * @param {string[]} now
 */
function markEdits(old, now) {
  // The common start and end need no search.
  let from = 0;
  let oldEnd = old.length;
  let nowEnd = now.length;
  while (from < oldEnd && from < nowEnd && old[from] === now[from]) from += 1;
  while (from < oldEnd && from < nowEnd && old[oldEnd - 1] === now[nowEnd - 1]) {
    oldEnd -= 1;
    nowEnd -= 1;
  }

  const deleted = new Uint8Array(old.length);
  const inserted = new Uint8Array(now.length);
  const lastEdit = shortestEdit((x, y) => old[from + x] === now[from + y], oldEnd - from, nowEnd - from);
  if (lastEdit === null) {
    deleted.fill(1, from, oldEnd);
    inserted.fill(1, from, nowEnd);
  }
  for (let edit = lastEdit; edit; edit = edit.before) {
    const flags = edit.isInsert ? inserted : deleted;
    flags[from + edit.at] = 1;
  }
  return { deleted, inserted };
}

/**
 * Returns the difference between two lists as blocks.
 * @param {string[]} old
 * @param {string[]} now
 * @returns {({ same: string[] } | { old: string[], now: string[] })[]}
 */
export function diff(old, now) {
  const { deleted, inserted } = markEdits(old, now);

  // Runs of changed items alternate with runs of equal items.
  const blocks = [];
  let x = 0;
  let y = 0;
  while (x < old.length || y < now.length) {
    const oldStart = x;
    const nowStart = y;
    while (deleted[x]) x += 1;
    while (inserted[y]) y += 1;
    if (x > oldStart || y > nowStart) blocks.push({ old: old.slice(oldStart, x), now: now.slice(nowStart, y) });

    const sameStart = x;
    while (x < old.length && !deleted[x] && !inserted[y]) {
      x += 1;
      y += 1;
    }
    if (x > sameStart) blocks.push({ same: old.slice(sameStart, x) });
  }
  return blocks;
}
