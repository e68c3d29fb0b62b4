// A backer's wallet. Wallets announce themselves by EIP-6963, and every read and transaction goes to the wallet's node.

import { toPlainText, toSentence } from "./format.js";

const TOKEN_ABI = [
  "function balanceOf(address) view returns (uint256)",
  "function allowance(address, address) view returns (uint256)",
  "function approve(address, uint256)",
];
const POOL_STRUCT = `(uint40, uint48, address, uint40, uint32, uint128 target, uint128, uint128 pledged,
  uint128, uint128, uint40, bool, bytes32[])`;
const POOL_ABI = [
  `function getPool() view returns (${POOL_STRUCT})`, // Its other results are not needed.
  "function getPledge(address) view returns (address backer, bool settled, uint128 amount, uint128 refunded)",
  "function pledge(uint128) returns (uint128)",
  "function refund() returns (uint256)",
  "event Pledged(address indexed backer, uint128 amount)",
  "event PledgeRefunded(address indexed backer, uint256 amount)",
  "error PoolIsFull()",
  "error PoolIsClosed(uint40)",
  "error PledgeTooSmall(uint128)",
  "error NothingToRefund()",
  "error PledgesAwaitPosting(uint40)",
  "error PledgesAwaitSuccessor(uint40)",
];
const REVERTS = {
  PoolIsFull: "The pool is already full, so you keep your tokens.",
  PoolIsClosed: "The pool has closed, so you keep your tokens.",
  PledgeTooSmall: "That is less than the smallest pledge, so enter a larger amount.",
  NothingToRefund: "This account has nothing to get back now.",
  PledgesAwaitPosting: "The pool is full, so your pledge stays in it until the run ends or expires.",
  PledgesAwaitSuccessor: "The organizer can still continue the run, so the refunds are not open yet.",
};
const USER_REJECTED = 4001; // EIP-1193
const UNKNOWN_CHAIN = 4902; // MetaMask's code, which other wallets have adopted
const MAX_WALLETS = 8;

/** The wallets of this browser, each with a `name` and an EIP-1193 `provider`. */
export const wallets = [];
let ethers = null; // It has half a megabyte, so only a visitor who connects loads it.

class WalletError extends Error {}

/** Fill `wallets`, and call `onChange` for each new one. Wallets choose their own names, and we show no icons. */
export function discoverWallets(onChange) {
  addEventListener("eip6963:announceProvider", ({ detail }) => {
    const provider = detail?.provider;
    if (typeof provider?.request !== "function" || typeof detail.info?.name !== "string") return;
    if (wallets.length === MAX_WALLETS || wallets.some((wallet) => wallet.provider === provider)) return;
    wallets.push({ provider, name: toPlainText(detail.info.name.slice(0, 40)).trim() || "a wallet" });
    onChange();
  });
  dispatchEvent(new Event("eip6963:requestProvider"));
}

/** Ask a wallet for its account, and to switch to the network's chain. Return a `Backer` for a pool's address. */
export async function connect({ provider }, chain, pool) {
  ethers ??= await import("./vendor/ethers.min.js");
  const [account] = await provider.request({ method: "eth_requestAccounts" });
  if (!account) throw new WalletError("The wallet has shared no account, so unlock it and connect again.");
  await switchChain(provider, chain);
  const backer = new Backer(provider, { account: ethers.getAddress(account), chain, pool });
  await backer.readFunds();
  return backer;
}

const readChainId = async (provider) => BigInt(await provider.request({ method: "eth_chainId" }));

async function switchChain(provider, chain) {
  if ((await readChainId(provider)) === BigInt(chain.id)) return;
  const chainId = ethers.toQuantity(BigInt(chain.id));
  try {
    // No wallet knows a new Hardhat chain. For a public chain, the page never proposes a node.
    if (chain.local_node) {
      const nativeCurrency = { name: "Test ether", symbol: "ETH", decimals: 18 };
      const network = { chainId, chainName: "Sentinel Market on Hardhat", rpcUrls: [chain.local_node], nativeCurrency };
      await provider.request({ method: "wallet_addEthereumChain", params: [network] });
    }
    await provider.request({ method: "wallet_switchEthereumChain", params: [{ chainId }] });
  } catch (error) {
    // MetaMask's mobile app nests the code. After any other error, `readFunds` names both chains.
    if (![error?.code, error?.data?.originalError?.code].includes(UNKNOWN_CHAIN)) return;
    const advice = `add it in the wallet's network settings, or from chainlist.org/chain/${chain.id}`;
    throw new WalletError(`Your wallet does not know ${nameChain(chain.id)}, so ${advice}, and connect again.`);
  }
}

function nameChain(id) {
  const { name } = ethers.Network.from(BigInt(id));
  return name === "unknown" ? `chain ${id}` : `chain ${id} (${name})`;
}

/** One account's dealings with one pool. Amounts are BigInts of base units, and actions return a sentence. */
class Backer {
  #provider;
  #chain;
  #token;
  #pool;

  constructor(provider, { account, chain, pool }) {
    // Without its cache, a read after a transaction sees that transaction.
    const node = new ethers.BrowserProvider(provider, undefined, { cacheTimeout: -1, pollingInterval: 1000 });
    const signer = new ethers.JsonRpcSigner(node, account);
    this.account = account;
    this.#provider = provider;
    this.#chain = chain;
    this.#token = new ethers.Contract(chain.token, TOKEN_ABI, signer);
    this.#pool = new ethers.Contract(pool, POOL_ABI, signer);
  }

  /** Return an amount with all its digits, as the wallet is asked to sign it. */
  format(amount) {
    return `${ethers.formatUnits(amount, this.#chain.decimals).replace(/\.0$/, "")} ${this.#chain.symbol}`;
  }

  /** Set `balance`, `pledged`, which is the result of `getPledge`, and `refundable`, which a refund would pay now. */
  async readFunds() {
    await this.#requireSameWallet();
    this.balance = await this.#token.balanceOf(this.account);
    this.pledged = await this.#pool.getPledge(this.account);
    // The call reverts while the refunds are closed. An error without revert data is the node's, and changes nothing.
    const afterError = (error) => (error.data ? 0n : (this.refundable ?? 0n));
    this.refundable = this.pledged.amount > 0n ? await this.#pool.refund.staticCall().catch(afterError) : 0n;
  }

  async useFaucet() {
    const body = JSON.stringify({ account: this.account, hot_key: this.account });
    const request = { method: "POST", headers: { "Content-Type": "application/json" }, body };
    const response = await fetch("/faucet", request).catch(() => {
      throw new WalletError("The faucet does not answer, so try again later.");
    });
    if (!response.ok) throw new WalletError(toSentence(shorten(await response.text())));
    return "You have today's test tokens, and gas.";
  }

  /** Approve and pledge a typed amount, but at most what the pool lacks. `report` gets the steps as sentences. */
  async pledge(text, report) {
    const wanted = this.#parseAmount(text);
    await this.readFunds();
    const { target, pledged } = await this.#pool.getPool(); // The page's own figure can be seconds old.
    const missing = target - pledged;
    const amount = wanted < missing ? wanted : missing;
    // Ask for no approval that the pool would not use. Without an approval, the token's own refusal is expected.
    await this.#pool.pledge.staticCall(amount).catch((error) => {
      if (error.code !== "CALL_EXCEPTION" || explainRevert(error)) throw error;
    });
    const shown = this.format(amount);
    if (this.balance < amount) {
      throw new WalletError(`You have ${this.format(this.balance)} and not ${shown}, so add tokens or pledge less.`);
    }
    const allowance = await this.#token.allowance(this.account, this.#pool.target);
    if (allowance !== amount) {
      if (allowance > 0n) await this.#resetAllowanceIfNeeded(amount, report);
      report(`Step 1 of 2: approve exactly ${shown} in your wallet.`);
      await this.#send(this.#token.approve, [this.#pool.target, amount], report);
    }
    report(`Step 2 of 2: confirm the pledge of ${shown} in your wallet.`);
    const receipt = await this.#send(this.#pool.pledge, [amount], report);
    return `You have pledged ${this.#formatEvent(receipt, "Pledged")}.`;
  }

  async refund(report) {
    await this.#requireSameWallet();
    const amount = await this.#pool.refund.staticCall();
    if (amount === 0n) return "Nothing is left of your share, so a refund would only cost gas.";
    report(`Confirm the refund of ${this.format(amount)} in your wallet.`);
    const receipt = await this.#send(this.#pool.refund, [], report);
    return `${this.#formatEvent(receipt, "PledgeRefunded")} has returned to your wallet.`;
  }

  // An interrupted pledge leaves an allowance, and USDT replaces one only with zero. Other tokens spare this prompt.
  async #resetAllowanceIfNeeded(amount, report) {
    try {
      await this.#token.approve.staticCall(this.#pool.target, amount);
    } catch {
      report("This token must reset your earlier approval first: approve 0 in your wallet.");
      await this.#send(this.#token.approve, [this.#pool.target, 0n], report);
    }
  }

  #parseAmount(text) {
    const { decimals } = this.#chain;
    const match = text.trim().match(/^(?=\.?\d)\d{0,39}(?:\.(\d*))?$/);
    const isValid = match && (match[1] ?? "").length <= decimals;
    const amount = isValid ? ethers.parseUnits(match[0], decimals) : 0n;
    if (amount > 0n) return amount;
    throw new WalletError(`"${shorten(text)}" is not an amount such as 12.5, above 0 with up to ${decimals} decimals.`);
  }

  // The wallet's owner can choose another chain or account at any time, also between two signatures.
  async #requireSameWallet() {
    const chainId = await readChainId(this.#provider);
    if (chainId !== BigInt(this.#chain.id)) {
      const [actual, wanted] = [chainId, this.#chain.id].map(nameChain);
      throw new WalletError(`Your wallet is on ${actual}, so switch it to ${wanted} first.`);
    }
    const [account] = await this.#provider.request({ method: "eth_accounts" });
    if (account?.toLowerCase() !== this.account.toLowerCase()) {
      throw new WalletError("Your wallet is locked or has changed its account, so disconnect and connect again.");
    }
  }

  async #send(method, parameters, report) {
    await this.#requireSameWallet();
    // A refund costs more if a job is settled between the estimate and the block. Unused gas is not charged.
    const gasLimit = ((await method.estimateGas(...parameters)) * 3n) / 2n;
    try {
      // With `chainId`, the wallet itself refuses to sign for another chain.
      const transaction = await method(...parameters, { chainId: BigInt(this.#chain.id), gasLimit });
      report("Waiting for the transaction's block…");
      return await transaction.wait();
    } catch (error) {
      if (error.code === "TRANSACTION_REPLACED" && !error.cancelled) return error.receipt; // It was sped up.
      // A receipt has no reason, such as another backer who was faster. The same call raises it again.
      const hasReverted = error.code === "CALL_EXCEPTION" || /revert/.test(error.error?.message);
      if (hasReverted) await method.staticCall(...parameters);
      throw error;
    }
  }

  #formatEvent(receipt, name) {
    const logs = receipt.logs.filter((log) => log.address === this.#pool.target);
    const events = logs.map((log) => this.#pool.interface.parseLog(log));
    return this.format(events.find((event) => event?.name === name).args.amount);
  }
}

const shorten = (text) => toPlainText(String(text).slice(0, 200));

function explainRevert(error) {
  if (error?.code !== "CALL_EXCEPTION" || !(error.data?.length >= 10)) return undefined;
  const selector = error.data.slice(0, 10);
  return REVERTS[new ethers.Interface(POOL_ABI).getError(selector)?.name];
}

/** Return one sentence for whatever an action has thrown. */
export function explainError(error) {
  if (error instanceof WalletError) return error.message;
  const code = error?.code;
  if (code === USER_REJECTED || code === "ACTION_REJECTED") return "You declined in your wallet, so no tokens moved.";
  const reason = shorten(error?.error?.message ?? error?.shortMessage ?? error?.message ?? "no reason");
  if (code === "INSUFFICIENT_FUNDS" || /enough funds/.test(reason)) {
    return "This account cannot pay for gas, so send it some of the chain's coin.";
  }
  if (code === "CALL_EXCEPTION" && error.data) {
    return explainRevert(error) ?? "The contract refuses that now, so no tokens moved.";
  }
  // The transaction may have been sent, and repeating a pledge would pay twice.
  return `The wallet or its node failed ("${reason}"), so check the wallet's activity before you try again.`;
}
