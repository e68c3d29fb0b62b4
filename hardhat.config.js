// The contracts are compiled by the npm compiler of the lock file: nothing is downloaded at build time.
import http from "node:http";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { defineConfig } from "hardhat/config";

const here = path.dirname(fileURLToPath(import.meta.url));

// `hardhat node` would obey every web page. A browser sends Origin with each POST and each WebSocket, and our programs never do.
// A wallet is an extension of the browser, whose origin no page can claim.
const isWebPage = ({ origin }) => origin !== undefined && !/^(chrome|moz|safari-web)-extension:\/\//.test(origin);
const emit = http.Server.prototype.emit;
http.Server.prototype.emit = function (event, ...values) {
  if ((event === "request" || event === "upgrade") && isWebPage(values[0].headers)) {
    values[0].socket.end("HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    return true;
  }
  return emit.call(this, event, ...values);
};

const fsPermissions = { readFile: ["./tests/vectors"], readDirectory: ["./tests/vectors"] };

// The optimizer takes most of the time that tests need to compile. They go without it: the contracts that they deploy are built apart.
function preprocessSolcInputBeforeBuilding(context, input, next) {
  const tests = Object.keys(input.sources).some((name) => name.endsWith(".t.sol"));
  return next(context, tests ? { ...input, settings: { ...input.settings, optimizer: { enabled: false } } } : input);
}

// The compiler's warnings about OpenZeppelin's files: `at` will become a keyword, and the guard uses transient storage.
const libraryWarnings = { 6335: "/utils/structs/EnumerableSet.sol", 2394: "/utils/TransientSlot.sol" };
const codeSizeWarnings = ["5574", "3860"];

function isExpected({ errorCode, sourceLocation }, input) {
  if (codeSizeWarnings.includes(errorCode)) {
    return !input.settings.optimizer.enabled; // No chain gets the code of the tests' build.
  }
  const file = sourceLocation?.file ?? "";
  return errorCode in libraryWarnings && file.startsWith("npm/@openzeppelin/") && file.endsWith(libraryWarnings[errorCode]);
}

// Any other warning is an error. The newer hook `getCompilationJobErrors` cannot fail a build.
async function invokeSolc(context, compiler, input, config, next) {
  const output = await next(context, compiler, input, config);
  const unexpected = (output.errors ?? []).filter((error) => !isExpected(error, input));
  return { ...output, errors: unexpected.map((error) => ({ ...error, type: "Error", severity: "error" })) };
}

const compilerHooks = {
  id: "compiler-hooks",
  hookHandlers: { solidity: async () => ({ default: async () => ({ preprocessSolcInputBeforeBuilding, invokeSolc }) }) },
};

// `hardhat node`: a block a second, and one at once for a transaction. Several blocks may share a second, so that a
// burst of transactions never pushes the chain's clock ahead of the real one.
const node = {
  type: "edr-simulated",
  chainType: "l1",
  chainId: 31337,
  allowBlocksWithSameTimestamp: true,
  mining: { auto: true, interval: 1000 },
};

export default defineConfig({
  plugins: [compilerHooks],
  solidity: {
    version: "0.8.39",
    // Tests deploy compiled contracts by name. This builds the contracts first, also when only one test file runs.
    splitTestsCompilation: true,
    path: path.join(here, "node_modules", "solc", "soljson.js"),
    settings: {
      evmVersion: "cancun",
      optimizer: { enabled: true, runs: 20 }, // Few runs keep the code small.
      metadata: { bytecodeHash: "none" },
    },
  },
  paths: { sources: "./contracts", tests: { solidity: "./contracts/test" } },
  // `sentinel network up --chain hardhat` uses `unfunded`, because everybody knows the keys of Hardhat's own accounts.
  networks: { node, unfunded: { ...node, accounts: [] } },
  // `default` runs with every test; `soak` in `make soak`: 100,000 calls an invariant.
  test: {
    solidity: {
      profiles: {
        default: { fuzz: { runs: 64 }, invariant: { runs: 8, depth: 100, failOnRevert: false }, fsPermissions },
        soak: { fuzz: { runs: 20_000 }, invariant: { runs: 500, depth: 200, failOnRevert: false }, fsPermissions },
      },
    },
  },
});
