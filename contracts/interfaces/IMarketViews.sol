// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Bounds} from "../libraries/JobTerms.sol";

/// @title IMarketViews
/// @notice A view of the market, with the result in the form that `Pools` needs.
interface IMarketViews {
    /// @notice The market's getter returns the members one by one, which has the same encoding as the struct.
    function bounds() external view returns (Bounds memory);
}
