// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {ICourt} from "./ICourt.sol";

/// @title IStakeVault
/// @notice Holds all money of a deployment: stakes, balances and the budgets of jobs.
/// @dev Money leaves only through `withdraw`. So an account that cannot receive blocks nobody else.
interface IStakeVault {
    struct Account {
        uint128 balance; // Pay and refunds. It can be withdrawn at any time.
        bool opened; // See `openAccount`.
        uint40 bannedAt; // The time of the account's first slash, or 0.
        uint40 unbondingEndsAt;
        uint128 stake; // All bonded stake. The account's jobs reserve a part of it.
        uint128 unbonding; // It can be withdrawn from `unbondingEndsAt` on, and be slashed while it is here.
        address hotKey; // A key on a running machine that acts for the account, but cannot redirect its money.
        uint128 hotKeyLimit; // The hot key cannot raise the reserved stake above this.
        address recipient; // Withdrawals go here. Zero means the account itself.
    }

    event Deposited(address indexed account, uint128 amount);
    event Unbonded(address indexed account, uint128 amount, uint40 endsAt);
    event Withdrawn(address indexed account, address recipient, uint128 amount);
    event HotKeySet(address indexed account, address indexed hotKey, uint128 limit);
    event RecipientSet(address indexed account, address recipient);
    event Credited(bytes32 indexed job, address indexed account, uint128 amount);
    event Banned(address indexed account);

    error NotDeployer(address sender);
    error AlreadyConnected();
    error NotMarketOrCourt(address sender);
    error NotAuthorized(address account, address sender);
    error InexactTransfer(uint256 expected, uint256 received);
    error NotEnoughFreeStake(uint128 needed, uint128 free);
    error HotKeyLimitExceeded(uint128 reserved, uint128 limit);
    error NothingToUnbond();
    error NothingToWithdraw();

    /// @notice Names the court and its market for ever. The deployer calls this once, and has no other power.
    /// @dev It is the last step of a deployment, because the market needs the vault first. No job can precede it.
    function connect(ICourt court_) external;

    /// @notice Adds to the sender's stake. The vault needs an allowance for the amount.
    function deposit(uint128 amount) external;

    /// @notice Starts to unbond stake that no job reserves. It waits until no past lease can be slashed.
    /// @dev Stake that is still unbonding waits again with it. Stake whose wait is over moves to the balance.
    function unbond(address account, uint128 amount) external;

    /// @notice Sends the balance and the stake that has finished unbonding to the account, or to its recipient.
    function withdraw(address account) external returns (uint128 amount);

    /// @notice Lets a key act for the sender, in place of any earlier key. The zero address revokes the key.
    /// @param limit The most stake that may be reserved after a claim by the key. Each loss of stake lowers it.
    function setHotKey(address hotKey, uint128 limit) external;

    /// @notice Names where the sender's withdrawals go. The zero address means the sender itself.
    function setRecipient(address recipient) external;

    // Only the market and the court may call the next six functions.

    /// @notice Creates the storage of a balance in advance, so that no round record has to pay the gas for that.
    function openAccount(address account) external;

    /// @notice Collects the budget of a job into the escrow.
    function fund(address submitter, uint128 budget) external;

    /// @notice Moves money from the escrow to a balance.
    function credit(bytes32 job, address account, uint128 amount) external;

    /// @notice Moves stake, and then unbonding stake, to the escrow. The caller hands it out or burns it.
    /// @return taken The amount, or all that the account has if that is less.
    function seize(address account, uint128 amount) external returns (uint128 taken);

    /// @notice Takes money out of the escrow for ever.
    function burn(uint128 amount) external;

    /// @notice Ends all slots of an account, which can claim no more. Its money stays its own.
    /// @dev Only the first ban counts, because a later one would start the slashable periods again.
    function ban(address account) external;

    /// @notice Returns an account, and the stake that its jobs reserve. An unknown account is all zero.
    /// @dev After a loss, the reserved stake can exceed the stake.
    function getAccount(address account) external view returns (Account memory stored, uint128 reservedStake);

    /// @notice Returns when an account was first slashed, or 0.
    function bannedAt(address account) external view returns (uint40);

    /// @notice Reverts unless `sender` may reserve `amount` of the account's stake, on top of what is `reserved`.
    function requireReservable(address account, address sender, uint128 reserved, uint128 amount) external view;

    /// @notice Tells whether a key is the account itself or its present hot key.
    function actsFor(address account, address key) external view returns (bool);

    /// @notice Reverts unless the key acts for the account.
    function requireActsFor(address account, address key) external view;

    /// @notice Returns what remains of all budgets. Slashed stake passes through it within one transaction.
    function escrow() external view returns (uint128);

    /// @notice Returns the slashed stake, burnt deposits and burnt pay. They stay in the vault for ever.
    function burnt() external view returns (uint128);

    /// @notice Returns the currency.
    function token() external view returns (IERC20);

    /// @notice Returns how long unbonding takes, in seconds.
    function unbondingPeriod() external view returns (uint32);

    /// @notice Returns the market, or 0 before `connect`.
    function market() external view returns (address);

    /// @notice Returns the court, or 0 before `connect`.
    function court() external view returns (address);
}
