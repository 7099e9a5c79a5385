// DOM helpers. Data from the API is only ever inserted as text, never parsed as HTML.

/** Creates an element: `h("li.card", { title: "x" }, "text", child)`. `on…` attributes are event listeners. */
export function h(name, attributes, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(" ");
  setAttributes(element, attributes ?? {});
  element.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

export function setAttributes(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value === null || value === undefined) element.removeAttribute(name);
    else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
  }
  return element;
}

export function setText(element, text) {
  const content = String(text ?? "");
  if (element.textContent !== content) element.textContent = content;
  return element;
}

export const byId = (id) => document.getElementById(id);

/** Renders one component per item, in order. Elements are reused by key, which preserves focus and scroll position.
 *  `create(item)` returns `{ node, update(item) }`. */
export function renderList(parent, items, keyOf, create) {
  const components = (parent.components ??= new Map());
  const keys = new Set(items.map(keyOf));
  for (const [key, component] of components) {
    if (!keys.has(key)) {
      component.node.remove();
      components.delete(key);
    }
  }
  let cursor = parent.firstElementChild;
  for (const item of items) {
    const key = keyOf(item);
    let component = components.get(key);
    if (!component) components.set(key, (component = create(item)));
    component.update(item);
    if (component.node === cursor) cursor = cursor.nextElementSibling;
    else parent.insertBefore(component.node, cursor);
  }
}

const SVG = "http://www.w3.org/2000/svg";

export function svg(tag, attributes, ...children) {
  const element = setAttributes(document.createElementNS(SVG, tag), attributes);
  element.append(...children);
  return element;
}
