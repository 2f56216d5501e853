// Checks the types of the given TypeScript files, as `tsc --strict --noEmit` does. That command would also report the
// errors of the exempt files that they import.

import { fileURLToPath } from "node:url";
import ts from "typescript";

const files = process.argv.slice(2);
const program = ts.createProgram(files, {
  strict: true,
  noEmit: true,
  target: ts.ScriptTarget.ES2025,
  module: ts.ModuleKind.Preserve,
  moduleDetection: ts.ModuleDetectionKind.Force,
  allowImportingTsExtensions: true,
  allowJs: true,
  types: ["node"],
  typeRoots: [fileURLToPath(new URL("node_modules/@types", import.meta.url))],
});

const errors = ts.sortAndDeduplicateDiagnostics(
  files.flatMap((file) => ts.getPreEmitDiagnostics(program, program.getSourceFile(file))),
);
process.stdout.write(ts.formatDiagnostics(errors, ts.createCompilerHost({})));
process.exitCode = errors.length > 0 ? 1 : 0;
