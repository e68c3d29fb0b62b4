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

/// @notice What the verifiers sign at the end of a round. A job's first record is its acceptance.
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
/// @notice The rules that follow from a round record alone, and its hash as EIP-712 typed data.
library RoundRecords {
    bytes32 private constant LEASE_TYPEHASH = keccak256("LeaseId(uint16 slot,uint32 lease)");
    bytes32 private constant WORK_TYPEHASH =
        keccak256("Work(uint16 slot,uint32 lease,uint32 steps,bytes32 newestUpdate)");
    bytes32 private constant RECORD_TYPEHASH =
        keccak256(
            "RoundRecord(bytes32 job,bytes32 parent,Work[] work,bytes32 checkpoint,"
            "LeaseId[] roster,uint32[] cursors,LeaseId[] dropped,LeaseId[] faulty,bool last)"
            "LeaseId(uint16 slot,uint32 lease)"
            "Work(uint16 slot,uint32 lease,uint32 steps,bytes32 newestUpdate)"
        );

    /// @notice Returns whether no list is longer than the job has slots. So every client can read every record.
    function fits(RoundRecord calldata record, uint256 slots) internal pure returns (bool) {
        return
            record.work.length <= slots &&
            record.roster.length <= slots &&
            record.cursors.length <= slots &&
            record.dropped.length <= slots &&
            record.faulty.length <= slots;
    }

    function hashStruct(RoundRecord calldata record) internal pure returns (bytes32) {
        // Two halves, because all fields at once do not fit on the stack without the optimizer.
        bytes memory head = abi.encode(RECORD_TYPEHASH, record.job, record.parent, _hashWork(record.work));
        bytes memory tail = abi.encode(
            record.checkpoint,
            _hashLeases(record.roster),
            keccak256(abi.encodePacked(record.cursors)),
            _hashLeases(record.dropped),
            _hashLeases(record.faulty),
            record.last
        );
        return keccak256(bytes.concat(head, tail));
    }

    function hashLease(LeaseId calldata id) internal pure returns (bytes32) {
        return keccak256(abi.encode(LEASE_TYPEHASH, id));
    }

    function _hashWork(Work[] calldata work) private pure returns (bytes32) {
        bytes32[] memory hashes = new bytes32[](work.length);
        for (uint256 i = 0; i < work.length; ++i) {
            hashes[i] = keccak256(abi.encode(WORK_TYPEHASH, work[i]));
        }
        return keccak256(abi.encodePacked(hashes));
    }

    function _hashLeases(LeaseId[] calldata leases) private pure returns (bytes32) {
        bytes32[] memory hashes = new bytes32[](leases.length);
        for (uint256 i = 0; i < leases.length; ++i) {
            hashes[i] = hashLease(leases[i]);
        }
        return keccak256(abi.encodePacked(hashes));
    }
}
