// Updates the document in place, so that focus, selected text and a screen reader's position survive each reading.
// Strings become text nodes or attribute values, never HTML.

const SVG_TAGS = new Set(["svg", "path", "rect"]);
const descriptions = new WeakMap();

/** Describes an element. The attribute `key` identifies it among its siblings; `onclick` takes a function. */
export function h(tag, { key, onclick = null, ...attributes }, ...children) {
  return { tag, key, onclick, attributes, children };
}

/** Makes the children of `parent` match. Skips `null`, `false` and empty strings. */
export function patch(parent, ...children) {
  const unused = new Map([...parent.childNodes].map((node) => [descriptions.get(node)?.identity ?? node, node]));
  const nodes = [];
  for (const [index, child] of children.flat(Infinity).entries()) {
    if (!child && child !== 0) continue;
    const identity = `${child.tag} ${child.key ?? `#${index}`}`;
    const node = unused.get(identity) ?? create(child.tag);
    unused.delete(identity);
    if (child.tag) update(node, child);
    else if (node.data !== String(child)) node.data = child;
    descriptions.set(node, { identity, attributes: child.attributes });
    nodes.push(node);
  }
  for (const node of unused.values()) node.remove();
  arrange(parent, nodes);
}

function create(tag) {
  if (!tag) return document.createTextNode("");
  return SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
}

function update(element, { attributes, onclick, children }) {
  const before = descriptions.get(element)?.attributes ?? {};
  for (const name in { ...before, ...attributes }) {
    if (attributes[name] === before[name]) continue;
    if (attributes[name] == null) element.removeAttribute(name);
    else element.setAttribute(name, attributes[name]);
  }
  element.onclick = onclick;
  patch(element, children);
}

/** A moved element loses the focus, so its siblings move around it. */
function arrange(parent, nodes) {
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next || node.contains(document.activeElement)) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** Text for screen readers only. */
export const spoken = (text) => h("span", { class: "spoken" }, text);

export const byId = (id) => document.getElementById(id);
