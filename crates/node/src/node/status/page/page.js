// Keeps the page as new as the node, and says so when the node is silent. Without this script the page shows what was
// so when it was loaded.
'use strict';

const EVERY_MS = 1000;
const SILENCE_MS = 5000;
const find = (id) => document.getElementById(id);
const shown = new Map();
// When the node last answered, and how far its clock is ahead of this one.
let heard = Date.now();
let ahead = 0;

// 75 seconds are "1 min".
function age(seconds) {
  const units = [[86400, 'd'], [3600, 'h'], [60, 'min'], [1, 's']];
  const [size, unit] = units.find(([size]) => seconds >= size) || [1, 's'];
  return `${Math.floor(Math.max(0, seconds) / size)} ${unit}`;
}

function showAges() {
  for (const time of document.querySelectorAll('time')) {
    const text = `${age((Date.now() + ahead) / 1000 - time.dataset.at)} ago`;
    if (time.textContent !== text) time.textContent = text;
  }
  const silence = Date.now() - heard;
  find('gone').hidden = silence < SILENCE_MS;
  find('gone-age').textContent = age(silence / 1000);
  const name = find('name').dataset.member;
  document.title = silence < SILENCE_MS ? `${document.querySelector('h1').textContent}: ${name}` : `${name} is not responding`;
}

// Only what has changed is replaced, so that a selected text stays selected.
function showSections(html) {
  for (const section of new DOMParser().parseFromString(html, 'text/html').querySelectorAll('section')) {
    const source = section.outerHTML.replace(/data-at="\d+">[^<]*/g, '');
    const times = section.querySelectorAll('time');
    if (shown.get(section.id) !== source) find(section.id).replaceWith(section);
    else find(section.id).querySelectorAll('time').forEach((time, i) => { time.dataset.at = times[i].dataset.at; });
    shown.set(section.id, source);
  }
  find('restart').textContent = find('name').dataset.restart;
}

async function update() {
  try {
    const answer = await fetch('/now', { signal: AbortSignal.timeout(SILENCE_MS) });
    if (answer.ok) {
      showSections(await answer.text());
      heard = Date.now();
      ahead = Date.parse(answer.headers.get('date')) - heard;
    }
  } catch {
    // The ages tell.
  }
  showAges();
  setTimeout(update, EVERY_MS);
}

update();
