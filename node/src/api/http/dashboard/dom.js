// DOM helpers. Data from the API is only ever inserted as text, never parsed as HTML.

const SVG = "http://www.w3.org/2000/svg";
/** The event handlers that `patch` carries over to existing elements. */
const HANDLERS = ["onclick", "oninput", "onchange", "onpointermove", "onpointerdown", "onpointerleave"];

/** Creates an element: `h("li.card", { title: "x" }, "text", child)`. Children may be nested arrays. Attributes and
 *  children that are `null`, `undefined` or `false` are left out. */
export const h = (name, attributes, ...children) => create((tag) => document.createElement(tag), name, attributes, children);

/** Creates an SVG element, like `h`. */
export const svg = (name, attributes, ...children) => create((tag) => document.createElementNS(SVG, tag), name, attributes, children);

const isPresent = (value) => value !== null && value !== undefined && value !== false;
const flatten = (children) => [children].flat(Infinity).filter((child) => isPresent(child) && child !== "");

function create(createElement, name, attributes, children) {
  const [tag, ...classes] = name.split(".");
  const element = createElement(tag);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  for (const [attribute, value] of Object.entries(attributes ?? {})) {
    if (HANDLERS.includes(attribute)) element[attribute] = value;
    else if (isPresent(value)) element.setAttribute(attribute, value);
  }
  element.append(...flatten(children));
  return element;
}

export const byId = (id) => document.getElementById(id);

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
  return element;
}

const keyOf = (node) => `${node.nodeName} ${node.id ?? ""} ${node.dataset?.key ?? ""}`;

/** Makes the children of `parent` equal to `children`. Existing nodes with the same tag, `id` and `data-key` are updated
 *  in place, which preserves focus, selection, typed text and scroll position. */
export function patch(parent, children) {
  const existing = new Map();
  for (const node of parent.childNodes) {
    if (!existing.has(keyOf(node))) existing.set(keyOf(node), []);
    existing.get(keyOf(node)).push(node);
  }
  const nodes = flatten(children).map((child) => {
    const fresh = child instanceof Node ? child : document.createTextNode(child);
    const old = existing.get(keyOf(fresh))?.shift();
    return old ? update(old, fresh) : fresh;
  });
  for (const unused of [...existing.values()].flat()) unused.remove();
  let cursor = parent.firstChild;
  for (const node of nodes) {
    if (node === cursor) cursor = cursor.nextSibling;
    else parent.insertBefore(node, cursor);
  }
}

function update(old, fresh) {
  if (old instanceof Text) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return old;
  }
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const handler of HANDLERS) old[handler] = fresh[handler];
  patch(old, [...fresh.childNodes]);
  return old;
}
