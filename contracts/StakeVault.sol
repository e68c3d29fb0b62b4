// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {IReservations} from "./interfaces/IReservations.sol";

/// @title StakeVault
/// @notice Holds all money of a deployment: stakes, balances and the budgets of jobs.
/// @dev Money leaves only through `withdraw`. So an account that cannot receive blocks nobody else.
contract StakeVault is ReentrancyGuardTransient {
    using SafeERC20 for IERC20;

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

    IERC20 public immutable token;
    address public immutable market;
    address public immutable court;
    uint32 public immutable unbondingPeriod;

    /// @notice What remains of the budgets of all jobs. Slashed stake passes through it within one transaction.
    uint128 public escrow;
    /// @notice Slashed stake, burnt deposits and burnt pay. They belong to nobody, and stay in the vault for ever.
    uint128 public burnt;

    mapping(address account => Account) private _accounts;

    event Deposited(address indexed account, uint128 amount);
    event Unbonded(address indexed account, uint128 amount, uint40 endsAt);
    event Withdrawn(address indexed account, address recipient, uint128 amount);
    event HotKeySet(address indexed account, address indexed hotKey, uint128 limit);
    event RecipientSet(address indexed account, address recipient);
    event Credited(bytes32 indexed job, address indexed account, uint128 amount);
    event Banned(address indexed account);

    error NotMarketOrCourt(address sender);
    error NotAuthorized(address account, address sender);
    error InexactTransfer(uint256 expected, uint256 received);
    error NotEnoughFreeStake(uint128 needed, uint128 free);
    error HotKeyLimitExceeded(uint128 reserved, uint128 limit);
    error NothingToUnbond();
    error NothingToWithdraw();

    modifier onlyMarketOrCourt() {
        if (msg.sender != market && msg.sender != court) revert NotMarketOrCourt(msg.sender);
        _;
    }

    /// @dev The market creates the vault.
    constructor(IERC20 token_, address court_, uint32 unbondingPeriod_) {
        token = token_;
        market = msg.sender;
        court = court_;
        unbondingPeriod = unbondingPeriod_;
    }

    /// @notice Adds to the sender's stake. The vault needs an allowance for the amount.
    function deposit(uint128 amount) external nonReentrant {
        _accounts[msg.sender].opened = true;
        _accounts[msg.sender].stake += amount;
        emit Deposited(msg.sender, amount);
        _pullTokens(msg.sender, amount);
    }

    /// @notice Starts to unbond stake that no job reserves. It waits until no past lease can be slashed.
    /// @dev Stake that is still unbonding waits again with it. Stake whose wait is over moves to the balance.
    function unbond(address account, uint128 amount) external {
        requireActsFor(account, msg.sender);
        if (amount == 0) revert NothingToUnbond();
        Account storage stored = _accounts[account];
        _requireFreeStake(stored, IReservations(market).reservedStake(account), amount);
        _finishUnbonding(stored);
        stored.stake -= amount;
        stored.unbonding += amount;
        stored.unbondingEndsAt = uint40(block.timestamp) + unbondingPeriod;
        emit Unbonded(account, amount, stored.unbondingEndsAt);
    }

    /// @notice Sends the balance and the stake that has finished unbonding to the account, or to its recipient.
    function withdraw(address account) external nonReentrant returns (uint128 amount) {
        requireActsFor(account, msg.sender);
        Account storage stored = _accounts[account];
        _finishUnbonding(stored);
        amount = stored.balance;
        if (amount == 0) revert NothingToWithdraw();
        stored.balance = 0;
        address recipient = stored.recipient == address(0) ? account : stored.recipient;
        emit Withdrawn(account, recipient, amount);
        token.safeTransfer(recipient, amount);
    }

    /// @notice Lets a key act for the sender, in place of any earlier key. The zero address revokes the key.
    /// @param limit The most stake that may be reserved after a claim by the key. Each loss of stake lowers it.
    function setHotKey(address hotKey, uint128 limit) external {
        _accounts[msg.sender].hotKey = hotKey;
        _accounts[msg.sender].hotKeyLimit = limit;
        emit HotKeySet(msg.sender, hotKey, limit);
    }

    /// @notice Names where the sender's withdrawals go. The zero address means the sender itself.
    function setRecipient(address recipient) external {
        _accounts[msg.sender].recipient = recipient;
        emit RecipientSet(msg.sender, recipient);
    }

    /// @notice Creates the storage of a balance in advance, so that no round record has to pay the gas for that.
    function openAccount(address account) external onlyMarketOrCourt {
        _accounts[account].opened = true;
    }

    /// @notice Collects the budget of a job into the escrow.
    function fund(address submitter, uint128 budget) external onlyMarketOrCourt nonReentrant {
        escrow += budget;
        _pullTokens(submitter, budget);
    }

    /// @notice Moves money from the escrow to a balance.
    function credit(bytes32 job, address account, uint128 amount) external onlyMarketOrCourt {
        if (amount == 0) return;
        escrow -= amount;
        _accounts[account].balance += amount;
        emit Credited(job, account, amount);
    }

    /// @notice Moves stake, and then unbonding stake, to the escrow. The caller hands it out or burns it.
    /// @return taken The amount, or all that the account has if that is less.
    function seize(address account, uint128 amount) external onlyMarketOrCourt returns (uint128 taken) {
        Account storage stored = _accounts[account];
        uint128 fromStake = uint128(Math.min(amount, stored.stake));
        uint128 fromUnbonding = uint128(Math.min(amount - fromStake, stored.unbonding));
        stored.stake -= fromStake;
        stored.unbonding -= fromUnbonding;
        taken = fromStake + fromUnbonding;
        // Without this, a stolen hot key could lose one deposit after another.
        stored.hotKeyLimit = uint128(Math.saturatingSub(stored.hotKeyLimit, taken));
        escrow += taken;
    }

    /// @notice Takes money out of the escrow for ever.
    function burn(uint128 amount) external onlyMarketOrCourt {
        escrow -= amount;
        burnt += amount;
    }

    /// @notice Ends all slots of an account, which can claim no more. Its money stays its own.
    /// @dev Only the first ban counts, because a later one would start the slashable periods again.
    function ban(address account) external onlyMarketOrCourt {
        if (_accounts[account].bannedAt != 0) return;
        _accounts[account].bannedAt = uint40(block.timestamp);
        emit Banned(account);
    }

    /// @notice Returns an account, and the stake that its jobs reserve. An unknown account is all zero.
    /// @dev After a loss, the reserved stake can exceed the stake.
    function getAccount(address account) external view returns (Account memory stored, uint128 reservedStake) {
        return (_accounts[account], IReservations(market).reservedStake(account));
    }

    /// @notice Returns when an account was first slashed, or 0.
    function bannedAt(address account) external view returns (uint40) {
        return _accounts[account].bannedAt;
    }

    /// @notice Reverts unless `sender` may reserve `amount` of the account's stake, on top of what is `reserved`.
    function requireReservable(address account, address sender, uint128 reserved, uint128 amount) external view {
        requireActsFor(account, sender);
        Account storage stored = _accounts[account];
        _requireFreeStake(stored, reserved, amount);
        if (sender != account && reserved + amount > stored.hotKeyLimit) {
            revert HotKeyLimitExceeded(reserved + amount, stored.hotKeyLimit);
        }
    }

    /// @notice Tells whether a key is the account itself or its present hot key.
    function actsFor(address account, address key) public view returns (bool) {
        return key != address(0) && (key == account || key == _accounts[account].hotKey);
    }

    /// @notice Reverts unless the key acts for the account.
    function requireActsFor(address account, address key) public view {
        if (!actsFor(account, key)) revert NotAuthorized(account, key);
    }

    function _finishUnbonding(Account storage stored) private {
        if (block.timestamp < stored.unbondingEndsAt) return;
        stored.balance += stored.unbonding;
        stored.unbonding = 0;
    }

    /// @dev A currency that keeps a part of each transfer would leave the vault in debt, so it is refused.
    function _pullTokens(address payer, uint128 amount) private {
        uint256 balanceBefore = token.balanceOf(address(this));
        token.safeTransferFrom(payer, address(this), amount);
        uint256 received = token.balanceOf(address(this)) - balanceBefore;
        if (received != amount) revert InexactTransfer(amount, received);
    }

    function _requireFreeStake(Account storage stored, uint128 reserved, uint128 amount) private view {
        uint128 free = uint128(Math.saturatingSub(stored.stake, reserved));
        if (amount > free) revert NotEnoughFreeStake(amount, free);
    }
}
