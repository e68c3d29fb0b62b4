// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {RoundRecord} from "../../interfaces/Types.sol";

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
