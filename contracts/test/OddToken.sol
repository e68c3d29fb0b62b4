// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {ERC20} from "@openzeppelin/contracts/token/ERC20/ERC20.sol";
import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {TestToken} from "../mocks/TestToken.sol";

/// @notice A token that can be switched to the bad habits that real ones have.
contract OddToken is TestToken {
    error BlockedAccount(address account);

    bool public keeps; // a hundredth of every transfer
    bool public lies; // moves nothing, returns false, does not revert
    mapping(address account => bool) public blocked;
    address private _target;
    bytes private _call;
    /// @notice What the call in the middle of the last transfer returned.
    bytes public answer;

    constructor(uint8 decimals_) TestToken(decimals_) {}

    function keep(bool on) external {
        keeps = on;
    }

    function lie(bool on) external {
        lies = on;
    }

    function refuse(address account) external {
        blocked[account] = true;
    }

    /// @notice From now on each transfer calls `target` in its middle.
    function callBack(address target, bytes calldata call) external {
        (_target, _call) = (target, call);
    }

    function transfer(address to, uint256 value) public override(ERC20, IERC20) returns (bool) {
        return !lies && super.transfer(to, value);
    }

    function transferFrom(address from, address to, uint256 value) public override(ERC20, IERC20) returns (bool) {
        return !lies && super.transferFrom(from, to, value);
    }

    function _update(address from, address to, uint256 value) internal override {
        if (blocked[to]) revert BlockedAccount(to);
        uint256 kept = keeps && from != address(0) ? value / 100 : 0;
        if (kept > 0) super._update(from, address(0xFEE), kept);
        super._update(from, to, value - kept);
        if (_target != address(0)) (, answer) = _target.call(_call);
    }
}
