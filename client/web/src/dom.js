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
 * One of Orca's sentences, in which text between backticks and a command after a colon are shown as code.
 * @param {string} text
 * @returns {(Node | string)[]}
 */
export function prose(text) {
  const parts = text.split(/(`[^`]+`|(?<=: )orca [a-z][^`;,()]*(?=$|[;,]))/);
  return parts.map((part, index) => (index % 2 === 1 ? element("code", {}, part.replaceAll("`", "")) : part));
}

/**
 * @param {StyledText} spans
 * @returns {Child[]}
 */
export function styled(spans) {
  return spans.flatMap(([style, text]) =>
    style === "plain" ? prose(text) : element("span", { class: style }, ...prose(text)),
  );
}

/**
 * Lines of a log or a configuration, in which every character is kept.
 * @param {StyledText[]} lines
 * @returns {HTMLElement}
 */
export function verbatim(lines) {
  const rows = lines.map((spans) => spans.map(([style, text]) => element("span", { class: style }, text)));
  return element("div", { class: "verbatim" }, ...rows.map((spans) => element("div", {}, ...spans)));
}

/**
 * @param {HTMLElement} notice
 * @param {string | null} text Null empties the element, which hides it.
 * @returns {void}
 */
export function showNotice(notice, text) {
  patch(notice, text ? [element("span", {}, ...prose(text))] : []);
}

/**
 * @param {string} title
 * @returns {HTMLElement}
 */
export function heading(title) {
  return element("h1", { tabindex: -1 }, title);
}

/** @returns {HTMLElement} */
export function loading() {
  return element("p", { class: "dim loading" }, "Loading…");
}

/**
 * @param {Record<string, string>} targets The fragment of each label.
 * @returns {HTMLElement[]}
 */
export function links(targets) {
  const here = location.hash.split("?")[0] || "#/";
  return Object.entries(targets).map(([label, href]) =>
    element("a", { href, "aria-current": href === here && "page" }, label),
  );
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
 * Listeners are not copied: attach them to `parent`. It receives a `focusremoved` event if the focused node is removed.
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
    const hadFocus = removed?.contains(document.activeElement);
    removed?.remove();
    if (hadFocus) parent.dispatchEvent(new Event("focusremoved", { bubbles: true }));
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

/**
 * @param {number} milliseconds Since the Unix epoch.
 * @returns {string} The local time in the format of the CLI, such as `2026-03-01 09:30:00`.
 */
export function dateTime(milliseconds) {
  const offsetMs = new Date(milliseconds).getTimezoneOffset() * 60_000;
  const date = new Date(milliseconds - offsetMs).toISOString().slice(0, "0000-00-00".length);
  return `${date} ${clock(milliseconds)}`;
}

/** @returns {URLSearchParams} The parameters in the URL's fragment, such as those of `#/logs?text=error`. */
export function pageParameters() {
  return new URLSearchParams(/\?.*/.exec(location.hash)?.[0]);
}

/**
 * Changes the URL without loading the page again.
 * @param {URLSearchParams} parameters
 * @returns {void}
 */
export function setPageParameters(parameters) {
  history.replaceState(null, "", `${location.hash.split("?")[0]}?${parameters}`);
}
