import js from "@eslint/js";

// TypeScript checks the names, as it knows those of a browser.
export default [js.configs.recommended, { rules: { "no-undef": "off" } }];
