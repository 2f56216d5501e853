// ESLint's recommended rules, with the globals of the place where each file runs.

import js from "@eslint/js";
import globals from "globals";
import typescript from "typescript-eslint";

const PAGES = ["console/**", "src/network/openapi/**", "testing/torture/src/report/**"];
const TYPESCRIPT = ["**/*.{ts,mts,cts,tsx}"];

export default [
  // scripts/lint.sh selects the files. A glob would not match scripts without an extension.
  { files: [() => true], ...js.configs.recommended },
  { ignores: PAGES, languageOptions: { globals: globals.node } },
  // The console's tests run in Node.js, and send functions to the browser.
  { files: [...PAGES, "tests/console/**"], languageOptions: { globals: globals.browser } },
  { files: ["**/*.jsx"], languageOptions: { parserOptions: { ecmaFeatures: { jsx: true } } } },
  ...typescript.configs.recommended.map((config) => ({ ...config, files: TYPESCRIPT })),
];
