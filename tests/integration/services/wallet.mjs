// A test wallet. Like a browser extension, it gives the page only a provider, and keeps its key and its node outside.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { Wallet } from "ethers";

const PROMPT_MS = 180_000;

class RpcError extends Error {
  constructor(fields) {
    super(fields.message);
    this.fields = fields;
  }
}

export class TestWallet {
  chainId = "0x1";
  nodes = new Map();
  ignoredMethod = null;
  #prompt = Promise.withResolvers();

  constructor(key) {
    this.signer = new Wallet(key);
  }

  /** Announce the wallet by EIP-6963 under each of these names, in all pages that are opened from now on. */
  async install(page, names) {
    await page.exposeFunction("askWallet", async (request) => {
      try {
        return { result: await this.#answer(request) };
      } catch (error) {
        return { error: error.fields ?? { code: -32603, message: error.message } };
      }
    });
    await page.addInitScript((all) => {
      async function request(body) {
        const { result, error } = await askWallet(body);
        if (error) throw error;
        return result;
      }
      for (const name of all) {
        const detail = { info: { name, icon: "https://evil.example/icon.svg" }, provider: { request } };
        const announce = () => dispatchEvent(new CustomEvent("eip6963:announceProvider", { detail }));
        addEventListener("eip6963:requestProvider", announce);
      }
    }, names);
  }

  /** Wait until the wallet asks its owner. Return the `request`, and a function that takes the owner's decision. */
  waitForPrompt() {
    const failure = setTimeout(PROMPT_MS, null, { ref: false }).then(() => assert.fail("the wallet was not asked"));
    return Promise.race([this.#prompt.promise, failure]);
  }

  async #askOwner(request) {
    const isConfirmed = await new Promise((decide) => this.#prompt.resolve({ request, decide }));
    this.#prompt = Promise.withResolvers();
    if (!isConfirmed) throw new RpcError({ code: 4001, message: "User rejected the request." });
  }

  async #answer({ method, params = [] }) {
    if (method === this.ignoredMethod) return new Promise(() => {});
    const [first] = params;
    switch (method) {
      case "eth_accounts":
      case "eth_requestAccounts":
        return [this.signer.address.toLowerCase()];
      case "eth_chainId":
        return this.chainId;
      case "wallet_addEthereumChain":
        await this.#askOwner(first);
        this.nodes.set(first.chainId, first.rpcUrls[0]);
        return null;
      case "wallet_switchEthereumChain":
        if (!this.nodes.has(first.chainId)) throw new RpcError({ code: 4902, message: "Unknown chain." });
        this.chainId = first.chainId;
        return null;
      case "eth_sendTransaction":
        await this.#askOwner(first);
        return this.#send(first);
      default:
        return this.#askNode(method, params);
    }
  }

  async #send({ from, to, data, gas, chainId }) {
    const nonce = await this.#askNode("eth_getTransactionCount", [from, "pending"]);
    const gasPrice = await this.#askNode("eth_gasPrice", []);
    const signed = await this.signer.signTransaction({ to, data, gasLimit: gas, chainId, nonce, gasPrice });
    return this.#askNode("eth_sendRawTransaction", [signed]);
  }

  async #askNode(method, params) {
    const headers = { "Content-Type": "application/json", Origin: "chrome-extension://test-wallet" };
    const body = JSON.stringify({ jsonrpc: "2.0", id: 1, method, params });
    const response = await fetch(this.nodes.get(this.chainId), { method: "POST", headers, body });
    const { result, error } = await response.json();
    if (error) throw new RpcError(error);
    return result;
  }
}
