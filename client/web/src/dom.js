// Creates and updates elements. Strings only ever become text nodes or attribute values, never markup.

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {Record<string, string | number | boolean | undefined>} Attributes */
/** @typedef {[style: string, text: string][]} StyledText */

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} [attributes] An attribute that is false or undefined is omitted.
 * @param {...Child} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function element(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * @param {keyof SVGElementTagNameMap} tag
 * @param {Attributes} attributes
 * @param {...Child} children
 * @returns {SVGElement}
 */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/**
 * @template {Element} Target
 * @param {Target} target
 * @param {Attributes} attributes
 * @param {Child[]} children
 * @returns {Target}
 */
function fill(target, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) {
      target.setAttribute(name, value === true ? "" : String(value));
    }
  }
  for (const child of children) {
    if (child) target.append(child);
  }
  return target;
}

/**
 * @param {string} id
 * @returns {HTMLElement}
 */
export function byId(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no element #${id}`);
  return found;
}

/**
 * @param {StyledText} spans
 * @returns {Child[]}
 */
export function styled(spans) {
  return spans.map(([style, text]) => (style === "plain" ? text : element("span", { class: style }, text)));
}

/**
 * @param {StyledText} spans
 * @returns {string}
 */
export function plain(spans) {
  return spans.map(([, text]) => text).join("");
}

/**
 * Makes the children of `parent` equal to `children`. Existing nodes are kept, so that a refresh does not reset the
 * focus, the selection or a scroll position. Nodes are matched by their `data-key` attribute, or else by position.
 * Listeners are not copied: attach them to `parent`.
 * @param {Element} parent
 * @param {Node[]} children
 * @returns {void}
 */
export function patch(parent, children) {
  const keyed = new Map([...parent.children].map((old) => [keyOf(old), old]));
  /** @type {ChildNode | null} */
  let next = parent.firstChild;
  /** @returns {void} */
  const removeNext = () => {
    const removed = next;
    next = removed?.nextSibling ?? null;
    removed?.remove();
  };
  for (const child of children) {
    const key = keyOf(child);
    const old = key === null ? next : keyed.get(key);
    keyed.delete(key);
    if (!old || old.parentNode !== parent || keyOf(old) !== key) {
      parent.insertBefore(child, next);
      continue;
    }
    while (next && next !== old) removeNext();
    next = old.nextSibling;
    update(old, child);
  }
  while (next) removeNext();
}

/**
 * @param {Node} node
 * @returns {string | null}
 */
function keyOf(node) {
  return node instanceof Element ? node.getAttribute("data-key") : null;
}

/**
 * @param {ChildNode} old
 * @param {Node} current
 * @returns {void}
 */
function update(old, current) {
  if (old.isEqualNode(current)) return;
  if (old instanceof Element && current instanceof Element && old.tagName === current.tagName) {
    copyAttributes(current, old);
    patch(old, [...current.childNodes]);
  } else {
    old.replaceWith(current);
  }
}

/**
 * @param {Element} source
 * @param {Element} target
 * @returns {void}
 */
function copyAttributes(source, target) {
  for (const name of target.getAttributeNames()) {
    // `open` is set by the user, on a <details> element.
    if (!source.hasAttribute(name) && name !== "open") target.removeAttribute(name);
  }
  for (const { name, value } of source.attributes) {
    if (target.getAttribute(name) !== value) target.setAttribute(name, value);
  }
}

/**
 * @param {number} milliseconds Since the Unix epoch.
 * @returns {string}
 */
export function clock(milliseconds) {
  return new Date(milliseconds).toTimeString().slice(0, "00:00:00".length);
}
