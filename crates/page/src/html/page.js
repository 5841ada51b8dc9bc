// Keeps a live page up to date, and warns when it is not.
'use strict';

const main = document.querySelector('main');
const isFile = location.protocol === 'file:';
const isLive = () => 'periodMs' in main.dataset;
const periodMs = () => Math.min(Math.max(Number(main.dataset.periodMs), 200), 3600e3);
const patienceMs = () => Math.max(3 * periodMs(), 5000);

let storage;
try {
  storage = sessionStorage;
} catch {
  // A browser that blocks cookies has none, and then a reload loses the reader's place.
}
// What this tab knew before it reloaded a file.
const saved = JSON.parse(storage?.getItem(location.pathname) ?? '{}');
storage?.removeItem(location.pathname);
// How far this clock is ahead of the writer's. No page arrives before it is written, so each gives
// an upper bound, which is tight once the page has been seen to change. Until then, the web server's
// clock or this one stands in for the writer's.
const clock = saved.clock ?? { atMostMs: Infinity, assumedMs: isFile ? 0 : Infinity, time: main.dataset.time };
let title = document.title;
let failingSince = null;

function noteArrival() {
  clock.atMostMs = Math.min(clock.atMostMs, Date.now() - 1000 * main.dataset.time);
  clock.hasChanged ||= clock.time !== main.dataset.time;
}

function ageMs(time) {
  const aheadMs = clock.hasChanged ? clock.atMostMs : Math.min(clock.atMostMs, clock.assumedMs);
  return Math.max(0, Date.now() - aheadMs - 1000 * time);
}

function formatAge(ms) {
  const units = [[86400e3, 'd'], [3600e3, 'h'], [60e3, 'min']];
  const [size, unit] = units.find(([size]) => ms >= size) ?? [1000, 's'];
  return `${Math.floor(ms / size)} ${unit}`;
}

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function showAges() {
  if (!isLive()) return;
  for (const time of main.querySelectorAll('time')) setText(time, `${formatAge(ageMs(time.dataset.at))} ago`);
  const isGone = failingSince !== null && Date.now() - failingSince >= patienceMs();
  const isStale = ageMs(main.dataset.time) > Number(main.dataset.staleMs);
  document.getElementById('stale').hidden = !isGone && !isStale;
  document.title = isGone || isStale ? `Out of date: ${title}` : title;
}

// Makes `shown` equal to `fresh`. Nodes that are the same stay, and with them the selection.
function patch(shown, fresh) {
  if (shown.isEqualNode(fresh)) return;
  if (shown.nodeType !== Node.ELEMENT_NODE) {
    shown.data = fresh.data;
    return;
  }
  for (const { name } of [...shown.attributes]) {
    if (name !== 'open' && !fresh.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (name !== 'hidden' && shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  if (isLive() && shown.matches('time')) return;
  const ids = new Set([...fresh.children].map((child) => child.id));
  for (const child of [...shown.children]) {
    if (child.id && !ids.has(child.id)) child.remove();
  }
  const unmatched = [...shown.childNodes].reverse();
  for (const child of [...fresh.childNodes]) {
    const next = unmatched.at(-1);
    if (next?.nodeName === child.nodeName && next.id === child.id) patch(unmatched.pop(), child);
    else shown.insertBefore(child, next ?? null);
  }
  for (const child of unmatched) child.remove();
}

async function fetchAgain() {
  try {
    const signal = AbortSignal.timeout(Math.max(patienceMs(), 20e3));
    const response = await fetch(location.href, { cache: 'no-cache', signal });
    const fresh = new DOMParser().parseFromString(await response.text(), 'text/html');
    // A file that is still being uploaded has no footer yet.
    if (!response.ok || !fresh.querySelector('main > footer')) throw new Error('not a page');
    // Another version of the program has another style sheet and script.
    const policy = (page) => page.querySelector('meta[http-equiv]').content;
    if (policy(fresh) !== policy(document)) return reload();
    patch(main, fresh.querySelector('main'));
    document.title = title = fresh.title;
    clock.assumedMs = Date.now() - Date.parse(response.headers.get('date')) || 0;
    failingSince = null;
    if (!isLive()) return;
    noteArrival();
  } catch {
    failingSince ??= Date.now();
  }
  showAges();
  setTimeout(fetchAgain, periodMs());
}

// A node's address that survives a reload: the nearest id, and the child indices from there.
function pathTo(node) {
  if (!node?.parentNode || node.id) return [node?.id];
  return [...pathTo(node.parentNode), [...node.parentNode.childNodes].indexOf(node)];
}

function nodeAt([id, ...indices]) {
  return indices.reduce((node, index) => node?.childNodes[index], id ? document.getElementById(id) : document);
}

// A script may not read a file, so the browser has to load it again.
function reload() {
  // The reader can still act while the next version loads.
  addEventListener('pagehide', save);
  location.reload();
}

function save() {
  const selection = getSelection();
  const scrolled = [...main.querySelectorAll('[tabindex]')].filter((box) => box.scrollTop || box.scrollLeft);
  storage?.setItem(location.pathname, JSON.stringify({
    clock,
    open: [...main.querySelectorAll('details[open]')].map((details) => details.id),
    scroll: [scrollX, scrollY],
    boxes: scrolled.map((box) => [pathTo(box), box.scrollLeft, box.scrollTop]),
    focus: pathTo(document.activeElement),
    selection: selection.isCollapsed ? null
      : [pathTo(selection.anchorNode), selection.anchorOffset, pathTo(selection.focusNode), selection.focusOffset],
  }));
}

function restore({ open, scroll, boxes, focus, selection }) {
  for (const id of open) document.getElementById(id)?.setAttribute('open', '');
  for (const [path, left, top] of boxes) nodeAt(path)?.scrollTo?.(left, top);
  nodeAt(focus)?.focus?.({ preventScroll: true });
  scrollTo(...scroll);
  try {
    const [anchor, anchorOffset, end, endOffset] = selection;
    getSelection().setBaseAndExtent(nodeAt(anchor), anchorOffset, nodeAt(end), endOffset);
  } catch {
    // Nothing was selected, or that text is gone.
  }
}

noteArrival();
showAges();
if (saved.open) restore(saved);
setInterval(showAges, 1000);
if (isFile) setTimeout(reload, periodMs());
else fetchAgain();
