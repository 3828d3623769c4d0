// Restart, scale, rollback and the cancellation of an operation. Each is sent only after the user has confirmed it.

import { describe, send } from "./api.js";
import { element } from "./dom.js";

/**
 * @typedef {object} Prompt
 * @property {string} title
 * @property {string} effect
 * @property {string} confirm The label of the button that sends the request.
 * @property {string} [dismiss] The label of the button that closes the dialog, if it is not "Cancel".
 * @property {HTMLInputElement} [input]
 * @property {() => string} path
 */

/**
 * @param {string} service
 * @param {DOMStringMap} request The data attributes of the button that was pressed.
 * @param {number} replicas The desired number of replicas.
 * @returns {Prompt}
 */
export function servicePrompt(service, { action, revision }, replicas) {
  const base = `services/${service}`;
  if (action === "restart") {
    const effect = "All replicas are replaced. A service with a volume is briefly unavailable.";
    return { title: `Restart ${service}?`, effect, confirm: "Restart", path: () => `${base}/restart` };
  }
  if (action === "scale") {
    const input = element("input", { type: "number", min: 0, value: replicas, required: true });
    const effect = `The desired number of replicas is ${replicas}. With 0, the service serves no requests.`;
    return {
      title: `Scale ${service}?`,
      effect,
      confirm: "Scale",
      input,
      path: () => `${base}/scale/${input.valueAsNumber}`,
    };
  }
  const effect = revision
    ? `The configuration of v${revision} is rolled out. Data in volumes is not changed.`
    : "This cancels a rollout in progress, or returns to the most recent revision with a different configuration. " +
      "Data in volumes is not changed.";
  return {
    title: revision ? `Roll back ${service} to v${revision}?` : `Roll back ${service}?`,
    effect,
    confirm: "Roll back",
    path: () => (revision ? `${base}/rollback/${revision}` : `${base}/rollback`),
  };
}

/**
 * @param {DOMStringMap} request The data attributes of the button that was pressed.
 * @returns {Prompt}
 */
export function cancellationPrompt({ operation, description }) {
  return {
    title: `Cancel ${description}?`,
    effect: "Its incomplete copies are deleted, and the services that it has stopped start again.",
    confirm: "Cancel the operation",
    dismiss: "Keep it",
    path: () => `operations/${operation}/cancel`,
  };
}

/**
 * Opens the dialog for an action. A refusal is shown in the dialog, which stays open.
 * @param {HTMLElement} parent The dialog is removed with this element when the user leaves the page.
 * @param {Prompt} prompt
 * @param {(message: string) => void} report Receives the result of an accepted request.
 * @returns {void}
 */
export function confirmAction(parent, { title, effect, confirm, dismiss = "Cancel", input, path }, report) {
  const refusal = element("p", { class: "red", role: "alert" });
  // Without an input, Cancel has the focus, so that pressing Enter twice changes nothing.
  const cancel = element("button", { type: "button" }, dismiss);
  const submit = element("button", { type: "submit", class: "primary" }, confirm);
  const form = element(
    "form",
    {},
    element("h2", { id: "dialog-title" }, title),
    element("p", {}, effect),
    input && element("label", {}, "Replicas", input),
    refusal,
    element("div", { class: "buttons" }, cancel, submit),
  );
  const dialog = element("dialog", { "aria-labelledby": "dialog-title" }, form);
  let isPending = false;

  cancel.addEventListener("click", () => dialog.close());
  dialog.addEventListener("close", () => dialog.remove());
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (isPending) return;
    isPending = true;
    submit.setAttribute("aria-disabled", "true");
    // A request that has been sent cannot be cancelled.
    cancel.textContent = "Close";
    try {
      const response = await send("POST", path());
      report((await response.json()).message);
      dialog.close();
    } catch (error) {
      if (dialog.open) refusal.textContent = describe(error);
      else report(describe(error));
    }
    isPending = false;
    submit.removeAttribute("aria-disabled");
  });
  parent.append(dialog);
  dialog.showModal();
  input?.select();
}
