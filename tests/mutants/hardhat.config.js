// The configuration of the scratch copies (scripts/scratch_project.py). It compiles without the optimizer.
// The coinbase says which mutant runs (scripts/contract_mutants.py).
import path from "node:path";
import { fileURLToPath } from "node:url";
import { defineConfig } from "hardhat/config";

const here = path.dirname(fileURLToPath(import.meta.url));

export default defineConfig({
  solidity: {
    version: "0.8.39",
    splitTestsCompilation: true,
    path: path.join(here, "node_modules", "solc", "soljson.js"),
    settings: { evmVersion: "cancun", optimizer: { enabled: false }, metadata: { bytecodeHash: "none" } },
  },
  paths: { sources: "./contracts", tests: { solidity: "./contracts/test" } },
  test: {
    solidity: {
      coinbase: process.env.MUTANT,
      fuzz: { runs: 64 },
      fsPermissions: { readFile: ["./tests/vectors"], readDirectory: ["./tests/vectors"] },
    },
  },
});
