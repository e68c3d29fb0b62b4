// Writes the ABI of each contract to sentinel_market/network/chain/abi/, byte for byte the same on every machine.
// Only what is deployed directly comes with bytecode. The court and the pools deploy the other contracts.
import fs from "node:fs";
import path from "node:path";
import { fileURLToPath } from "node:url";

const root = path.join(path.dirname(fileURLToPath(import.meta.url)), "..");
// On a network with a currency of its own, only the ERC-20 part of the test token is used.
const sources = {
  Token: "TestToken",
  VerifierRegistry: "VerifierRegistry",
  StakeVault: "StakeVault",
  Payroll: "Payroll",
  Reservations: "Reservations",
  Market: "Market",
  Court: "Court",
  Pools: "Pools",
};
const marketLibraries = ["Payroll", "Reservations"];
const deployed = ["Token", ...marketLibraries, "Court", "Pools"];
const out = path.join(root, "sentinel_market", "network", "chain", "abi");
const key = (item) => `${item.type}:${item.name ?? ""}:${JSON.stringify(item.inputs ?? [])}`;

function readArtifact(source) {
  const file = path.join(root, "artifacts", "contracts", `${source}.sol`, `${source}.json`);
  return JSON.parse(fs.readFileSync(file, "utf8"));
}

// No client calls a library. Its events and errors come from the market's address, so they belong to the market's ABI.
function collectAbi(name, artifact) {
  if (marketLibraries.includes(name)) return [];
  const items = new Map(artifact.abi.map((item) => [key(item), item]));
  for (const library of name === "Market" ? marketLibraries : []) {
    for (const item of readArtifact(library).abi) {
      if (item.type !== "function") items.set(key(item), item);
    }
  }
  return [...items.values()].sort((a, b) => (key(a) < key(b) ? -1 : 1));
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
  const exported = { contractName: name, abi: collectAbi(name, artifact), bytecode: "0x", libraries: {} };
  if (deployed.includes(name)) {
    exported.bytecode = artifact.bytecode;
    exported.libraries = findPlaceholders(artifact);
  }
  fs.writeFileSync(path.join(out, `${name}.json`), `${JSON.stringify(exported, null, 1)}\n`);
}
