// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {ERC20} from "@openzeppelin/contracts/token/ERC20/ERC20.sol";
import {ITestToken} from "../interfaces/ITestToken.sol";

/// @title TestToken
/// @notice Play money for test networks. Anybody can mint it.
contract TestToken is ERC20, ITestToken {
    uint8 private immutable _decimals;
    /// @inheritdoc ITestToken
    uint256 public immutable faucetLimit;

    constructor(uint8 decimals_) ERC20("Sentinel Test Token", "SNTL") {
        _decimals = decimals_;
        faucetLimit = 1_000_000 * 10 ** decimals_;
    }

    /// @inheritdoc ITestToken
    function faucet(address account, uint256 amount) external {
        if (amount > faucetLimit) revert FaucetLimit(faucetLimit, amount);
        _mint(account, amount);
        emit FaucetUsed(account, amount);
    }

    function decimals() public view override returns (uint8) {
        return _decimals;
    }
}
