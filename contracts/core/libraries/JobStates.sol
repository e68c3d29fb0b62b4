// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {BitMaps} from "@openzeppelin/contracts/utils/structs/BitMaps.sol";
import {IMarket} from "../../interfaces/IMarket.sol";
import {IStakeVault} from "../../interfaces/IStakeVault.sol";
import {IVerifierRegistry} from "../../interfaces/IVerifierRegistry.sol";
import {Claim, Job, Lease, Terms} from "../../interfaces/Types.sol";

/// @notice One account's pay and stake in one job, over all its leases. Pay is counted in steps, as in `StepTotals`.
/// @dev A claim creates both storage slots, and a record touches only the first. That keeps wide records cheap.
struct StoredPosition {
    uint48 held;
    uint40 heldSince; // When its held pay began, or was last settled in part.
    bool slashed;
    bool listed; // Whether the job is in the account's `reservingJobs`.
    uint16 openLeases; // The leases that have neither left nor been dropped.
    uint24 burntDeposits; // How many deposits were burnt since the newest claim.
    uint40 lockedUntil; // One slashable period after the newest failed settlement or faulty drop.
    uint40 leftAt; // When a lease has last left its slot.
    uint32 lastLateRound; // The last record that can still have an update of that lease.
    uint48 released;
    uint48 frozen;
    uint48 burnt;
    uint48 returned;
    uint32 passes; // The settlements that have released some of its pay.
    uint16 reservedSlots; // The most slots that it has held at once while the reservation has lasted.
}

/// @notice All that the market stores about one job.
struct JobState {
    bytes32 id;
    Job job;
    Terms terms;
    mapping(uint16 slot => uint32) newestLease;
    mapping(uint16 slot => mapping(uint32 number => Lease)) leases;
    mapping(address worker => StoredPosition) positions;
    address[] workers; // The accounts that have a position, in the order of their first claims.
    BitMaps.BitMap settlements; // The numbers that have applied.
}

/// @notice The storage that the market shares with its libraries.
struct MarketState {
    mapping(bytes32 job => JobState) jobs;
    // A worker's claim prunes its two lists. Until then, they also have the leases and reservations that have ended.
    mapping(address worker => Claim[]) claims;
    mapping(address worker => bytes32[]) reservingJobs;
}

/// @notice The market's immutables, which a library cannot read by itself.
struct Deployment {
    IStakeVault vault;
    IVerifierRegistry registry;
    address coordinator;
    uint16 coordinatorFeeBps;
    uint32 slashablePeriod;
}

/// @title JobStates
/// @notice The times at which jobs and leases end.
/// @dev Deadlines, bans and removals of verifiers end jobs and leases without a transaction of the market. So the
/// stored end times are only upper bounds, and all rules and views use these functions.
library JobStates {
    /// @dev A job ends early when its verifier is removed.
    function endsAt(JobState storage state, IVerifierRegistry registry) internal view returns (uint40) {
        uint40 removedAt = registry.removedAt(state.terms.verifier);
        return removedAt == 0 ? state.job.endsAt : earlier(state.job.endsAt, removedAt);
    }

    /// @dev A lease ends when its worker leaves, is dropped or is banned, or when the job ends.
    function leaseEndsAt(Lease storage lease, IStakeVault vault, uint40 jobEndsAt) internal view returns (uint40) {
        uint40 time = earlier(lease.endsAt, jobEndsAt);
        uint40 bannedAt = vault.bannedAt(lease.worker);
        return bannedAt == 0 ? time : earlier(time, bannedAt);
    }

    function requireLease(JobState storage state, uint16 slot, uint32 number) internal view returns (Lease storage) {
        Lease storage lease = state.leases[slot][number];
        if (lease.worker == address(0)) revert IMarket.UnknownLease(slot, number);
        return lease;
    }

    function earlier(uint40 a, uint40 b) internal pure returns (uint40) {
        return a < b ? a : b;
    }

    function later(uint40 a, uint40 b) internal pure returns (uint40) {
        return a > b ? a : b;
    }
}
