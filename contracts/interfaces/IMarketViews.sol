// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Bounds} from "../libraries/JobTerms.sol";
import {Market} from "../Market.sol";

/// @title IMarketViews
/// @notice Two views of the market, with the results in the form that `Pools` needs.
interface IMarketViews {
    /// @notice The market's getter returns the members one by one, which has the same encoding as the struct.
    function bounds() external view returns (Bounds memory);

    /// @notice The market also returns the terms and the slots, which are then not decoded.
    function getJob(bytes32 jobId) external view returns (Market.Job memory);
}
