// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

/// @notice Names one claim of a slot within a job. Leases count from 1 for each slot.
struct LeaseId {
    uint16 slot;
    uint32 lease;
}

/// @notice The steps that a round record books for one lease.
struct Work {
    uint16 slot;
    uint32 lease;
    uint32 steps;
    bytes32 newestUpdate; // The digest of the update of the last of these steps.
}

/// @notice What the verifier sends at the end of a round. A job's first record is its acceptance.
/// @dev The market publishes the newest updates, the checkpoint, the roster and the cursors. It bounds only their size.
struct RoundRecord {
    bytes32 job;
    bytes32 parent; // The digest of the job's newest record, or the job's id at first.
    Work[] work;
    bytes32 checkpoint; // The digest of the checkpoint's manifest.
    LeaseId[] roster; // The workers of the next round, by replica and then by stage. Lease 0 is a gap.
    uint32[] cursors; // The next batch of each replica.
    LeaseId[] dropped; // The leases that lose their slots. Their workers may claim again.
    LeaseId[] faulty; // Those among them with a false or malformed step.
    bool last; // Whether the job ends with this record.
}

/// @title RoundRecords
/// @notice The rules that follow from a round record alone.
library RoundRecords {
    /// @notice Returns whether no list is longer than the job has slots. So every client can read every record.
    function fits(RoundRecord calldata record, uint256 slots) internal pure returns (bool) {
        return
            record.work.length <= slots &&
            record.roster.length <= slots &&
            record.cursors.length <= slots &&
            record.dropped.length <= slots &&
            record.faulty.length <= slots;
    }
}
