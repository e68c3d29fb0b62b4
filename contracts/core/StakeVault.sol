// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {ICourt} from "../interfaces/ICourt.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {BadConfig} from "../interfaces/Types.sol";

/// @title StakeVault
/// @notice Holds all money of a deployment. See `IStakeVault`.
contract StakeVault is IStakeVault, ReentrancyGuardTransient {
    using SafeERC20 for IERC20;

    IERC20 public immutable token;
    uint32 public immutable unbondingPeriod;
    address private immutable _deployer;

    address public market;
    address public court;
    uint128 public escrow;
    uint128 public burnt;

    mapping(address account => Account) private _accounts;

    modifier onlyMarketOrCourt() {
        if (msg.sender != market && msg.sender != court) revert NotMarketOrCourt(msg.sender);
        _;
    }

    constructor(IERC20 token_, uint32 unbondingPeriod_) {
        if (address(token_).code.length == 0) revert BadConfig("token");
        if (unbondingPeriod_ == 0) revert BadConfig("slashablePeriod");
        token = token_;
        unbondingPeriod = unbondingPeriod_;
        _deployer = msg.sender;
    }

    /// @inheritdoc IStakeVault
    function connect(ICourt court_) external {
        if (msg.sender != _deployer) revert NotDeployer(msg.sender);
        if (court != address(0)) revert AlreadyConnected();
        if (address(court_.vault()) != address(this)) revert BadConfig("court");
        court = address(court_);
        market = address(court_.market());
    }

    /// @inheritdoc IStakeVault
    function deposit(uint128 amount) external nonReentrant {
        _accounts[msg.sender].opened = true;
        _accounts[msg.sender].stake += amount;
        emit Deposited(msg.sender, amount);
        _pullTokens(msg.sender, amount);
    }

    /// @inheritdoc IStakeVault
    function unbond(address account, uint128 amount) external {
        requireActsFor(account, msg.sender);
        if (amount == 0) revert NothingToUnbond();
        Account storage stored = _accounts[account];
        _requireFreeStake(stored, IMarket(market).reservedStake(account), amount);
        _finishUnbonding(stored);
        stored.stake -= amount;
        stored.unbonding += amount;
        stored.unbondingEndsAt = uint40(block.timestamp) + unbondingPeriod;
        emit Unbonded(account, amount, stored.unbondingEndsAt);
    }

    /// @inheritdoc IStakeVault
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

    /// @inheritdoc IStakeVault
    function setHotKey(address hotKey, uint128 limit) external {
        _accounts[msg.sender].hotKey = hotKey;
        _accounts[msg.sender].hotKeyLimit = limit;
        emit HotKeySet(msg.sender, hotKey, limit);
    }

    /// @inheritdoc IStakeVault
    function setRecipient(address recipient) external {
        _accounts[msg.sender].recipient = recipient;
        emit RecipientSet(msg.sender, recipient);
    }

    /// @inheritdoc IStakeVault
    function openAccount(address account) external onlyMarketOrCourt {
        _accounts[account].opened = true;
    }

    /// @inheritdoc IStakeVault
    function fund(address submitter, uint128 budget) external onlyMarketOrCourt nonReentrant {
        escrow += budget;
        _pullTokens(submitter, budget);
    }

    /// @inheritdoc IStakeVault
    function credit(bytes32 job, address account, uint128 amount) external onlyMarketOrCourt {
        if (amount == 0) return;
        escrow -= amount;
        _accounts[account].balance += amount;
        emit Credited(job, account, amount);
    }

    /// @inheritdoc IStakeVault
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

    /// @inheritdoc IStakeVault
    function burn(uint128 amount) external onlyMarketOrCourt {
        escrow -= amount;
        burnt += amount;
    }

    /// @inheritdoc IStakeVault
    function ban(address account) external onlyMarketOrCourt {
        if (_accounts[account].bannedAt != 0) return;
        _accounts[account].bannedAt = uint40(block.timestamp);
        emit Banned(account);
    }

    /// @inheritdoc IStakeVault
    function getAccount(address account) external view returns (Account memory stored, uint128 reservedStake) {
        return (_accounts[account], IMarket(market).reservedStake(account));
    }

    /// @inheritdoc IStakeVault
    function bannedAt(address account) external view returns (uint40) {
        return _accounts[account].bannedAt;
    }

    /// @inheritdoc IStakeVault
    function requireReservable(address account, address sender, uint128 reserved, uint128 amount) external view {
        requireActsFor(account, sender);
        Account storage stored = _accounts[account];
        _requireFreeStake(stored, reserved, amount);
        if (sender != account && reserved + amount > stored.hotKeyLimit) {
            revert HotKeyLimitExceeded(reserved + amount, stored.hotKeyLimit);
        }
    }

    /// @inheritdoc IStakeVault
    function actsFor(address account, address key) public view returns (bool) {
        return key != address(0) && (key == account || key == _accounts[account].hotKey);
    }

    /// @inheritdoc IStakeVault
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
