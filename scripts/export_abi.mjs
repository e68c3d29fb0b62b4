// Writes the ABI of each contract to sentinel_market/network/chain/abi/, byte for byte the same on every machine.
// The factory deploys the code of the pools, so only that comes without bytecode.
import fs from "node:fs";
import path from "node:path";
import { fileURLToPath } from "node:url";

const root = path.join(path.dirname(fileURLToPath(import.meta.url)), "..");
// On a network with a currency of its own, only the ERC-20 part of the test token is used.
const sources = {
  Token: "mocks/TestToken",
  VerifierRegistry: "core/VerifierRegistry",
  StakeVault: "core/StakeVault",
  Payroll: "core/libraries/Payroll",
  Reservations: "core/libraries/Reservations",
  Market: "core/Market",
  Court: "core/Court",
  MarketLens: "periphery/MarketLens",
  PoolFactory: "periphery/PoolFactory",
  Pool: "periphery/Pool",
};
const out = path.join(root, "sentinel_market", "network", "chain", "abi");
const key = (item) => `${item.type}:${item.name ?? ""}:${JSON.stringify(item.inputs ?? [])}`;

function readArtifact(source) {
  const file = path.join(root, "artifacts", "contracts", `${source}.sol`, `${path.basename(source)}.json`);
  return JSON.parse(fs.readFileSync(file, "utf8"));
}

// No client calls a library. Its events and errors are declared in the market's interface.
function collectAbi(source, artifact) {
  if (source.includes("/libraries/")) return [];
  return artifact.abi.toSorted((a, b) => (key(a) < key(b) ? -1 : 1));
}

// Returns the text in the bytecode that each library's address must replace.
function findPlaceholders(artifact) {
  const placeholders = {};
  for (const references of Object.values(artifact.linkReferences)) {
    for (const [library, [{ start, length }]] of Object.entries(references)) {
      placeholders[library] = artifact.bytecode.slice(2 + 2 * start, 2 + 2 * (start + length));
    }
  }
  return placeholders;
}

fs.mkdirSync(out, { recursive: true });
for (const [name, source] of Object.entries(sources)) {
  const artifact = readArtifact(source);
  const abi = collectAbi(source, artifact);
  const bytecode = name === "Pool" ? "0x" : artifact.bytecode;
  const exported = { contractName: name, abi, bytecode, libraries: findPlaceholders(artifact) };
  fs.writeFileSync(path.join(out, `${name}.json`), `${JSON.stringify(exported, null, 1)}\n`);
}
