// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

/// @title IReservations
/// @notice What the vault needs to know from the market.
interface IReservations {
    /// @notice Returns the stake of a worker that all jobs together reserve now.
    function reservedStake(address worker) external view returns (uint128);
}
