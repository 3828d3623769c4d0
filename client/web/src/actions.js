// The buttons that change the cluster. The server decides which are offered. A change is sent only after the user has
// confirmed it.

import { describe, send } from "./api.js";
import { element, prose, verbatim } from "./dom.js";

/** @import { StyledText } from "./dom.js" */
/**
 * Mirrors `Action` in client/src/commands/web/pages.rs.
 * @typedef {object} Action
 * @property {string} label
 * @property {string} title
 * @property {string} effect
 * @property {string} path
 * @property {number} [replicas] The initial value of an input, whose final value is appended to the path.
 * @property {boolean} has_dry_run
 * @property {StyledText[]} [changes]
 */

/** The largest number that a request can hold. The cluster has a lower limit, which its refusal names. */
const REPLICAS_INPUT_MAX = 2 ** 32 - 1;

/**
 * The action is stored in the button, because `patch` keeps an existing button and copies only attributes.
 * @param {Action} action
 * @returns {HTMLElement}
 */
export function actionButton(action) {
  const attributes = { type: "button", "data-key": action.label, "data-action": JSON.stringify(action) };
  return element("button", attributes, action.label);
}

/**
 * Handles the action buttons of a page.
 * @param {HTMLElement} page
 * @returns {HTMLElement} Shows the result of the last action.
 */
export function handleActions(page) {
  const result = element("p", { class: "result", role: "status", tabindex: -1 });
  // A change may remove the button that started it.
  page.addEventListener("focusremoved", () => result.focus({ preventScroll: true }));
  let isPlanning = false;
  page.addEventListener("click", async ({ target }) => {
    if (!(target instanceof HTMLButtonElement && target.dataset.action) || isPlanning) return;
    /** @type {Action} */
    const action = JSON.parse(target.dataset.action);
    isPlanning = true;
    try {
      confirmAction(page, action.has_dry_run ? await (await send("GET", action.path)).json() : action, result);
    } catch (error) {
      result.replaceChildren(...prose(describe(error)));
      result.scrollIntoView({ block: "nearest" });
    }
    isPlanning = false;
  });
  return result;
}

/**
 * Opens the dialog for an action. A refusal is shown in the dialog, which stays open.
 * @param {HTMLElement} page The dialog is removed with this element when the user leaves the page.
 * @param {Action} action
 * @param {HTMLElement} result
 * @returns {void}
 */
function confirmAction(page, { label, title, effect, path, replicas, changes }, result) {
  const range = { min: 0, max: REPLICAS_INPUT_MAX };
  const input = replicas !== undefined && element("input", { type: "number", ...range, value: replicas, required: true });
  const refusal = element("p", { class: "red", role: "alert" });
  // Without an input, Close has the focus, so that pressing Enter twice changes nothing.
  const close = element("button", { type: "button", autofocus: !input }, "Close");
  const submit = element("button", { type: "submit", class: "primary" }, label);
  const form = element(
    "form",
    {},
    element("h2", { id: "dialog-title" }, title),
    element("p", {}, ...prose(effect)),
    changes && verbatim(changes),
    input && element("label", {}, "Replicas", input),
    refusal,
    element("div", { class: "buttons" }, close, submit),
  );
  const dialog = element("dialog", { "aria-labelledby": "dialog-title" }, form);
  let isPending = false;

  close.addEventListener("click", () => dialog.close());
  dialog.addEventListener("close", () => dialog.remove());
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (isPending) return;
    isPending = true;
    submit.setAttribute("aria-disabled", "true");
    try {
      const response = await send("POST", input ? `${path}/${input.valueAsNumber}` : path);
      result.replaceChildren(...prose((await response.json()).message));
      dialog.close();
    } catch (error) {
      (dialog.open ? refusal : result).replaceChildren(...prose(describe(error)));
    }
    isPending = false;
    submit.removeAttribute("aria-disabled");
  });
  page.append(dialog);
  dialog.showModal();
  if (input) input.select();
}
