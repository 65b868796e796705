import js from "@eslint/js";
import globals from "globals";

export default [
  { ignores: ["web/vendor"] },
  js.configs.recommended,
  {
    rules: {
      eqeqeq: "error",
      "max-len": ["error", 130],
      "max-lines": ["error", 300],
      "no-sequences": ["error", { allowInParentheses: false }],
      "no-shadow": "error",
      "no-var": "error",
      "prefer-const": ["error", { destructuring: "all" }],
    },
  },
  {
    files: ["web/**"],
    languageOptions: { globals: globals.browser },
    rules: {
      "no-console": "error",
      "no-restricted-globals": ["error", { name: "localStorage", message: "Nothing may outlive the tab." }],
    },
  },
  // The chosen folder separator is the only exception. It reveals neither a token nor any stored data.
  { files: ["web/lib/delimiter.js"], rules: { "no-restricted-globals": "off" } },
  // The tests run in Node.js, and pass some functions to the browser.
  { files: ["tests/**"], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
];
