// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {PayMath} from "../libraries/PayMath.sol";
import {Check} from "./Vm.sol";

/// @notice PayMath divides as tests/vectors/pay_math.json says, which Python's integers wrote.
contract PayMathTest is Check {
    uint256 internal constant ROWS = 40;
    string internal json;

    function setUp() public {
        json = vm.readFile("tests/vectors/pay_math.json");
    }

    /// @dev Arguments, then results.
    function row(string memory name, uint256 i) internal view returns (uint256[] memory) {
        bytes memory number = abi.encodePacked(uint8(0x30 + i / 10), uint8(0x30 + (i % 10)));
        if (i < 10) number = abi.encodePacked(number[1]);
        return vm.parseJsonUintArray(json, string.concat("$.", name, "[", string(number), "]"));
    }

    function test_FeeOf() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("feeOf", i);
            eq(PayMath.feeOf(r[0], r[1]), r[2], "feeOf");
        }
    }

    function test_MaxPaid() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("maxPaid", i);
            eq(PayMath.maxPaid(r[0], r[1]), r[2], "maxPaid");
        }
    }

    function test_PaceLimit() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("paceLimit", i);
            eq(PayMath.paceLimit(r[0], r[1], r[2]), r[3], "paceLimit");
        }
    }

    function test_SlashAsk() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("slashAsk", i);
            eq(PayMath.slashAsk(r[0], r[1]), r[2], "slashAsk");
        }
    }

    function test_BondOf() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("bondOf", i);
            eq(PayMath.bondOf(r[0], r[1], r[2], r[3]), r[4], "bondOf");
        }
    }

    function test_AppealBond() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("appealBond", i);
            eq(PayMath.appealBond(r[0], r[1], r[2]), r[3], "appealBond");
        }
    }

    function test_DisputeStake() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("disputeStake", i);
            eq(PayMath.disputeStake(r[0], r[1], r[2], r[3]), r[4], "disputeStake");
        }
    }

    function test_EvenPart() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("evenPart", i);
            eq(PayMath.evenPart(r[0], r[1]), r[2], "evenPart");
        }
    }

    function test_Forfeit() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("forfeit", i);
            (uint256 toAccused, uint256 toArbitrator) = PayMath.forfeit(r[0], r[1], r[2]);
            eq(toAccused, r[3], "to the accused");
            eq(toArbitrator, r[4], "to the arbitrator");
        }
    }

    function test_Split() public view {
        for (uint256 i = 0; i < ROWS; ++i) {
            uint256[] memory r = row("split", i);
            (uint256 toReporters, uint256 toSubmitter) = PayMath.split(r[0], r[1], r[2], r[3], r[4]);
            eq(toReporters, r[5], "to the reporters");
            eq(toSubmitter, r[6], "to the submitter");
        }
    }
}
