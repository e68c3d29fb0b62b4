// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {Terms} from "./libraries/JobTerms.sol";
import {Market} from "./Market.sol";
import {StakeVault} from "./StakeVault.sol";

/// @title PoolAccount
/// @notice Holds the money of one pool, and is the submitter of the pool's jobs. It obeys only `Pools`.
/// @dev Each pool needs its own contract, because an account has one hot key and one balance in the vault.
/// The organizer is the hot key. So the organizer can close the job, and can move a refund from the vault to here.
contract PoolAccount {
    using SafeERC20 for IERC20;

    address private immutable _pools;
    Market private immutable _market;
    StakeVault private immutable _vault;
    IERC20 private immutable _token;

    error NotPools(address sender);

    modifier onlyPools() {
        if (msg.sender != _pools) revert NotPools(msg.sender);
        _;
    }

    constructor(Market market, address organizer) {
        _pools = msg.sender;
        _market = market;
        _vault = market.vault();
        _token = _vault.token();
        _vault.setHotKey(organizer, 0);
    }

    /// @notice Posts a job, and pays its budget.
    function postJob(Terms calldata terms, bytes32 salt, uint128 budget) external onlyPools returns (bytes32) {
        _token.forceApprove(address(_vault), budget);
        return _market.postJob(terms, salt);
    }

    /// @notice Closes a job of this account.
    function closeJob(bytes32 job) external onlyPools {
        _market.closeJob(job);
    }

    /// @notice Moves the jobs' refunds from the vault to here, unless the organizer has done so already.
    function collect() external onlyPools {
        (StakeVault.Account memory account, ) = _vault.getAccount(address(this));
        if (account.balance != 0) _vault.withdraw(address(this));
    }

    /// @notice Sends money to a backer.
    function pay(address backer, uint256 amount) external onlyPools {
        _token.safeTransfer(backer, amount);
    }
}
