// Checks the page's JSDoc types with TypeScript. The namespace `Api` is generated from the OpenAPI
// document of the running node, so a renamed field of the API fails the check.

import { execFile } from "node:child_process";
import { cpSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { promisify } from "node:util";
import { env } from "./rig.mjs";

/** The declarations of the vendored files. */
const VENDOR = {
  preact: 'export * from "preact";',
  hooks: 'export * from "preact/hooks";',
  htm: 'import htm from "htm"; export default htm;',
  uplot: 'import uPlot from "uplot"; export default uPlot;',
  xterm: 'export { Terminal } from "@xterm/xterm";',
  "xterm-fit": 'export { FitAddon } from "@xterm/addon-fit";',
};

const OPTIONS = {
  ...{ checkJs: true, noEmit: true, strict: true, noUnusedLocals: true, skipLibCheck: true },
  ...{ target: "es2023", module: "esnext", moduleResolution: "bundler", types: [] },
};

/** Translates a JSON schema into a TypeScript type. */
function type(schema) {
  if (typeof schema === "boolean") return schema ? "unknown" : "never";
  if (schema.$ref) return schema.$ref.split("/").pop();
  if ("const" in schema) return JSON.stringify(schema.const);
  if (schema.enum) return schema.enum.map((value) => JSON.stringify(value)).join(" | ");
  if (Array.isArray(schema.type)) return schema.type.map((one) => type({ ...schema, type: one })).join(" | ");
  const choices = schema.oneOf ?? schema.anyOf;
  if (choices && !schema.properties) return choices.map(type).join(" | ");
  if (schema.type === "array")
    return schema.prefixItems ? `[${schema.prefixItems.map(type)}]` : `(${type(schema.items ?? {})})[]`;
  if (schema.type !== "object") return schema.type === "integer" ? "number" : (schema.type ?? "unknown");
  if (!schema.properties) return `Record<string, ${type(schema.additionalProperties ?? {})}>`;
  const field = ([name, value]) => `"${name}"${schema.required?.includes(name) ? "" : "?"}: ${type(value)}`;
  return `{ ${Object.entries(schema.properties).map(field).join("; ")} }`;
}

export async function checkTypes(openapi) {
  const copy = `${env.SCRATCH}/types`;
  rmSync(copy, { recursive: true, force: true });
  cpSync(new URL("../../../../api/web/page", import.meta.url), copy, { recursive: true });
  symlinkSync(env.PACKAGES, `${copy}/node_modules`);
  for (const [name, text] of Object.entries(VENDOR)) writeFileSync(`${copy}/vendor/${name}.d.ts`, text);
  const types = Object.entries(openapi.components.schemas).map(([name, schema]) => `type ${name} = ${type(schema)};`);
  writeFileSync(`${copy}/api.d.ts`, `declare namespace Api {\n${types.join("\n")}\n}`);
  writeFileSync(
    `${copy}/tsconfig.json`,
    JSON.stringify({ compilerOptions: OPTIONS, exclude: ["vendor", "node_modules"] }),
  );
  await promisify(execFile)(process.execPath, [`${env.PACKAGES}/typescript/bin/tsc`], { cwd: copy }).catch((error) => {
    throw new Error(`the page has type errors:\n${error.stdout}`);
  });
}
