// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {Bounds} from "./JobTerms.sol";

/// @notice What a deployment fixes for ever. Amounts are in base units, and times in seconds.
struct Config {
    IERC20 token;
    address owner; // The first owner of the registry.
    address coordinator;
    uint16 coordinatorFeeBps; // In hundredths of a percent, on top of all pay.
    uint32 acceptancePeriod; // A job ends if its verifier does not accept it within this time.
    uint32 minHoldPeriod; // A worker cannot leave an open job for this long after its claim.
    uint32 gracePeriod; // Records are still taken for this long after a job is closed.
    uint32 slashablePeriod; // A lease can be slashed for this long after its end. Unbonding takes as long.
    uint96 minStake;
    uint96 minDeposit;
    uint8 countersignatures; // How many verifiers must sign a report besides the reporter.
    Bounds bounds;
}
