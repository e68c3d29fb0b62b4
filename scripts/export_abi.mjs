// Writes the ABI of each contract to sentinel_market/network/chain/abi/, byte for byte the same on every machine.
// Only the test token, the court and the pools come with bytecode, because they deploy the other contracts.
import fs from "node:fs";
import path from "node:path";
import { fileURLToPath } from "node:url";

const root = path.join(path.dirname(fileURLToPath(import.meta.url)), "..");
// On a network with a currency of its own, only the ERC-20 part of the test token is used.
const sources = {
  Token: "TestToken",
  VerifierRegistry: "VerifierRegistry",
  StakeVault: "StakeVault",
  Market: "Market",
  Court: "Court",
  Pools: "Pools",
};
const deployed = ["Token", "Court", "Pools"];
const out = path.join(root, "sentinel_market", "network", "chain", "abi");
const key = (item) => `${item.type}:${item.name ?? ""}:${JSON.stringify(item.inputs ?? [])}`;

fs.mkdirSync(out, { recursive: true });
for (const [name, source] of Object.entries(sources)) {
  const file = path.join(root, "artifacts", "contracts", `${source}.sol`, `${source}.json`);
  const artifact = JSON.parse(fs.readFileSync(file, "utf8"));
  const abi = [...artifact.abi].sort((a, b) => (key(a) < key(b) ? -1 : 1));
  const bytecode = deployed.includes(name) ? artifact.bytecode : "0x";
  fs.writeFileSync(path.join(out, `${name}.json`), `${JSON.stringify({ contractName: name, abi, bytecode }, null, 1)}\n`);
}
