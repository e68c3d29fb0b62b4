// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IPool} from "./IPool.sol";
import {Terms} from "./Types.sol";

/// @title IPoolFactory
/// @notice Opens pools, and numbers them. It has no owner, and never holds money.
/// @dev Each pool is a minimal proxy (ERC-1167) of one `IPool`, whose code nobody can replace.
interface IPoolFactory {
    /// @param jobFile Clients check it against the digest in the terms.
    /// @param proposal The organizer's title and description. Nobody has checked them.
    event PoolOpened(uint64 indexed number, address indexed organizer, bytes jobFile, bytes proposal);

    /// @notice Opens a pool for a job that any worker may join. The sender is its organizer.
    /// @param terms The job's terms, whose deadline counts from the posting.
    function open(
        Terms calldata terms,
        uint40 closesAt,
        uint128 minPledge,
        bytes calldata jobFile,
        bytes calldata proposal
    ) external returns (uint64 number);

    /// @notice Returns the number of the newest pool. Numbers count from 1.
    function poolCount() external view returns (uint64);

    /// @notice Returns the pool with this number, or 0.
    function poolByNumber(uint64 number) external view returns (IPool pool);

    /// @notice Returns the number of the pool at an address, such as a job's submitter, or 0.
    function poolOfAccount(address account) external view returns (uint64 number);

    /// @notice Returns the number of the newest pool that an organizer has opened for a job file, or 0.
    function poolOfJobFile(address organizer, bytes32 jobFile) external view returns (uint64 number);
}
