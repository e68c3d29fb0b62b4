// Views build elements, and `patch` brings the page in line with them. A string only ever becomes a text node.

const isPresent = (value) => value !== null && value !== undefined && value !== false && value !== "";

/** Return an element. Children may be nested arrays, and empty ones are left out. */
export function element(name, attributes = {}, ...children) {
  const created = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (isPresent(value)) created.setAttribute(key, value);
  }
  created.append(...children.flat(Infinity).filter(isPresent));
  return created;
}

/** Give `parent` these children. Nodes that are there already stay, so focus, selection and scrolling survive. */
export function patch(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(parent, element("div", {}, children));
  if (document.activeElement !== focused) focused.focus({ preventScroll: true }); // A node that moves loses the focus.
}

const getIdentity = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;

function patchChildren(parent, wantedParent) {
  const unused = new Map();
  for (const node of parent.childNodes) {
    if (!unused.has(getIdentity(node))) unused.set(getIdentity(node), []);
    unused.get(getIdentity(node)).push(node);
  }
  const nodes = [...wantedParent.childNodes].map((wanted) => {
    const existing = unused.get(getIdentity(wanted))?.shift();
    if (existing) patchNode(existing, wanted);
    return existing ?? wanted;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  nodes.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

function patchNode(node, wanted) {
  if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  if (node.updateFrom)
    node.updateFrom(wanted); // A chart draws its own children.
  else patchChildren(node, wanted);
}
