// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Job, Lease, Position, Terms} from "./Types.sol";

/// @title IMarketLens
/// @notice Combines the market's views, so that a program needs one call. It has no state, and no contract calls it.
interface IMarketLens {
    /// @notice The place of one worker in a job.
    struct Slot {
        bool vacant;
        Lease newest; // All zero before the first claim.
    }

    /// @notice Returns all that a program needs to follow a job. The size of the result grows with the slots.
    function getJob(bytes32 jobId) external view returns (Job memory job, Terms memory terms, Slot[] memory slots);

    /// @notice Like `getJob`, for a program that has read the job before. It leaves out the terms and most slots.
    /// @param wanted The slots to return in any case, unless nobody has ever claimed them.
    /// @param since Any other slot is returned only if its newest lease has begun or ended at this time or later.
    /// @return job The job's progress.
    /// @return slots Those slots, in ascending order.
    /// @return numHeld How many of all slots are held, which lets the program check its copy.
    function getChanges(
        bytes32 jobId,
        uint16[] calldata wanted,
        uint40 since
    ) external view returns (Job memory job, Slot[] memory slots, uint16 numHeld);

    /// @notice Lists the leases that a worker holds now, in all jobs.
    function listHeldLeases(address worker) external view returns (Lease[] memory held);

    /// @notice Lists an account's positions in the jobs that reserve its stake now.
    function listPositions(address worker) external view returns (Position[] memory positions);

    /// @notice Lists the positions of all accounts that have claimed a slot of a job, from `start` to before `end`.
    function listJobPositions(
        bytes32 jobId,
        uint256 start,
        uint256 end
    ) external view returns (Position[] memory positions);
}
