// A Hono application that renders a page, and that continues to work after a response.
/* global addEventListener, fetch, setTimeout */
import { Hono } from "hono";
import { html } from "hono/html";

const PRODUCTS = Array.from({ length: 20 }, (_, index) => `Product ${index + 1}`);
/** Longer than a rolling update needs to drain the requests of a replica. */
const BACKGROUND_DELAY_MS = 3000;

const app = new Hono();

app.get("/", (context) =>
  context.html(
    html`<!doctype html>
      <title>Shop</title>
      <ul>
        ${PRODUCTS.map((product) => html`<li>${product}</li>`)}
      </ul>`,
  ),
);

app.post("/later/:note", (context) => {
  const delay = new Promise((resolve) => setTimeout(resolve, BACKGROUND_DELAY_MS));
  const url = `http://notes/notes/${context.req.param("note")}`;
  context.executionCtx.waitUntil(delay.then(() => fetch(url, { method: "POST" })).then((response) => response.text()));
  return context.text("accepted\n", 202);
});

addEventListener("fetch", (untyped) => {
  const event = /** @type {FetchEvent & import("hono").ExecutionContext} */ (untyped);
  event.respondWith(app.fetch(event.request, {}, event));
});
