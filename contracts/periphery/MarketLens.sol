// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IMarket} from "../interfaces/IMarket.sol";
import {IMarketLens} from "../interfaces/IMarketLens.sol";
import {Claim, Job, Lease, LeaseId, Position, Terms} from "../interfaces/Types.sol";

/// @title MarketLens
/// @notice Combines the market's views. See `IMarketLens`.
contract MarketLens is IMarketLens {
    IMarket public immutable market;

    constructor(IMarket market_) {
        market = market_;
    }

    /// @inheritdoc IMarketLens
    function getJob(bytes32 jobId) public view returns (Job memory job, Terms memory terms, Slot[] memory slots) {
        job = market.getJob(jobId);
        terms = market.getTerms(jobId);
        slots = new Slot[](terms.stages * terms.replicas);
        for (uint16 slot = 0; slot < slots.length; ++slot) {
            uint32 number = market.newestLease(jobId, slot);
            if (number != 0) slots[slot].newest = market.getLease(jobId, LeaseId(slot, number));
            slots[slot].vacant = block.timestamp >= slots[slot].newest.endsAt;
        }
    }

    /// @inheritdoc IMarketLens
    function getChanges(
        bytes32 jobId,
        uint16[] calldata wanted,
        uint40 since
    ) external view returns (Job memory job, Slot[] memory slots, uint16 numHeld) {
        Slot[] memory found;
        (job, , found) = getJob(jobId);
        bool[] memory isWanted = new bool[](found.length);
        for (uint256 i = 0; i < wanted.length; ++i) {
            isWanted[wanted[i]] = true;
        }
        uint256 count = 0;
        for (uint256 i = 0; i < found.length; ++i) {
            Slot memory slot = found[i];
            if (!slot.vacant) ++numHeld;
            uint40 changedAt = slot.vacant ? slot.newest.endsAt : slot.newest.claimedAt;
            if (slot.newest.id.lease != 0 && (isWanted[i] || changedAt >= since)) found[count++] = slot;
        }
        slots = new Slot[](count);
        for (uint256 i = 0; i < count; ++i) {
            slots[i] = found[i];
        }
    }

    /// @inheritdoc IMarketLens
    function listHeldLeases(address worker) external view returns (Lease[] memory held) {
        Claim[] memory claims = market.listClaims(worker);
        Lease[] memory found = new Lease[](claims.length);
        uint256 count = 0;
        for (uint256 i = 0; i < claims.length; ++i) {
            Lease memory lease = market.getLease(claims[i].job, claims[i].id);
            if (block.timestamp < lease.endsAt) found[count++] = lease;
        }
        held = new Lease[](count);
        for (uint256 i = 0; i < count; ++i) {
            held[i] = found[i];
        }
    }

    /// @inheritdoc IMarketLens
    function listPositions(address worker) external view returns (Position[] memory positions) {
        bytes32[] memory jobs = market.listReservingJobs(worker);
        Position[] memory found = new Position[](jobs.length);
        uint256 count = 0;
        for (uint256 i = 0; i < jobs.length; ++i) {
            Position memory position = market.getPosition(jobs[i], worker);
            if (position.reserved != 0) found[count++] = position;
        }
        positions = new Position[](count);
        for (uint256 i = 0; i < count; ++i) {
            positions[i] = found[i];
        }
    }

    /// @inheritdoc IMarketLens
    function listJobPositions(
        bytes32 jobId,
        uint256 start,
        uint256 end
    ) external view returns (Position[] memory positions) {
        address[] memory workers = market.listWorkers(jobId, start, end);
        positions = new Position[](workers.length);
        for (uint256 i = 0; i < workers.length; ++i) {
            positions[i] = market.getPosition(jobId, workers[i]);
        }
    }
}
