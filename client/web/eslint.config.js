import css from "@eslint/css";
import js from "@eslint/js";
import html from "@html-eslint/eslint-plugin";
import { defineConfig } from "eslint/config";
import globals from "globals";

/** Properties that parse a string as HTML. Cluster data must only ever become text. */
const HTML_SINKS = ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTMLUnsafe", "srcdoc"];

export default defineConfig([
  {
    files: ["**/*.js"],
    extends: [js.configs.recommended],
    rules: { eqeqeq: "error", "no-eval": "error", "no-shadow": "error", "no-var": "error", "prefer-const": "error" },
  },
  {
    files: ["src/*.js"],
    languageOptions: { globals: globals.browser },
    rules: { "no-restricted-properties": ["error", ...HTML_SINKS.map((property) => ({ property }))] },
  },
  { files: ["test/*.js"], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
  { files: ["src/*.css"], language: "css/css", extends: [css.configs.recommended] },
  {
    files: ["src/*.html"],
    plugins: { html },
    language: "html/html",
    extends: ["html/recommended"],
    rules: { "html/indent": ["error", 2], "html/attrs-newline": "off", "html/no-inline-styles": "error" },
  },
]);
