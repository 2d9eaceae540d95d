// Makes and updates elements, and writes figures. Text from the cluster gets into the page only as text, never as
// markup. Every setter leaves an unchanged value alone, so that the browser has nothing to draw while nothing happens.

export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** An element with classes, and with children or text. */
export function element(tag, classes = "", ...children) {
  const made = document.createElement(tag);
  if (classes) made.className = classes;
  made.append(...children);
  return made;
}

export function setText(target, text) {
  if (target.textContent !== String(text)) target.textContent = text;
}

/** Sets an attribute; `null` removes it. */
export function setAttribute(target, name, value) {
  if (value === null) target.removeAttribute(name);
  else if (target.getAttribute(name) !== String(value)) target.setAttribute(name, value);
}

export function setStyle(target, name, value) {
  if (target.style.getPropertyValue(name) !== String(value)) target.style.setProperty(name, value);
}

export const show = (target, isShown) => target.toggleAttribute("hidden", !isShown);

const known = new WeakMap();

/**
 * Gives `parent` a child for each item. A child stays the same element as long as its key is there.
 * @type {<T>(parent: Element, items: T[], keyOf: (item: T) => unknown, make: (item: T) => HTMLElement,
 *   update?: (child: HTMLElement, item: T) => void) => void}
 */
export function list(parent, items, keyOf, make, update = () => {}) {
  const before = known.get(parent) ?? new Map();
  const byKey = new Map(items.map((item) => [keyOf(item), item]));
  for (const [key, child] of before) if (!byKey.has(key)) child.remove();
  const after = new Map();
  let next = parent.firstChild;
  for (const [key, item] of byKey) {
    const child = before.get(key) ?? make(item);
    update(child, item);
    after.set(key, child);
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
  }
  known.set(parent, after);
}

export const bar = () => element("span", "bar", element("i"));

export function setBar(target, share, level = null) {
  setStyle(target.firstChild, "width", `${Math.round(Math.min(Math.max(share || 0, 0), 1) * 100)}%`);
  setAttribute(target, "data-level", level);
}

/** A label, a bar and a figure in a line. */
export const meter = (tag, label) => element(tag, "meter", element("span", "", label), bar(), element("span"));

export function setMeter(target, share, level, figure) {
  setBar(target.children[1], share, level);
  setText(target.children[2], figure);
}

const hues = new Map();
const FIRST_HUES = [222, 162, 30, 285, 340, 192, 85, 5];

/** The hue of a node. It stays the same while the page is open. */
export function hue(node) {
  // The golden angle keeps further hues apart, however many there are.
  if (!hues.has(node)) hues.set(node, FIRST_HUES[hues.size] ?? Math.round((hues.size * 137.5) % 360));
  return hues.get(node);
}

export function colour(target, node) {
  target.classList.toggle("coloured", true);
  setStyle(target, "--hue", hue(node));
  return target;
}

/** A process is known by its home and its PID there. */
export const keyOf = (process) => `${process.home}/${process.pid}`;

export const program = (process) => process.command.split(" ")[0].split("/").pop();

/** The name of a process' job, or its program if the job has only a number. */
export const label = (process) => (/^\d*$/.test(process.job) ? program(process) : process.job);

export const plural = (count, word, ending = "s") => `${count} ${word}${count === 1 ? "" : ending}`;

export function bytes(count) {
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), 4);
  const value = count / 1024 ** power;
  return `${value.toFixed(value < 9.95 && power > 0 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function millis(ms) {
  if (ms >= 1000) return `${(ms / 1000).toFixed(1)} s`;
  return `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;
}

export const clock = (unixMs) => new Date(unixMs).toTimeString().slice(0, 8);
