// ESLint's recommended rules. This is CommonJS, because only `require` finds packages in NODE_PATH.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  { files: ["crates/tools/console/src/**"], languageOptions: { globals: globals.browser } },
  { ignores: ["crates/tools/console/src/**"], languageOptions: { globals: globals.node } },
];
