// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Slot, SlotState} from "../interfaces/IJobMarket.sol";
import {Seat} from "../interfaces/ISeatRegistry.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice What is there for reading off chain, where no story looks at it.
contract ViewsTest is MarketFixture {
    uint256 internal jobId;

    function setUp() public {
        deploy();
        jobId = running();
    }

    function test_AllPlacesOfAJob() public view {
        Slot[] memory slots = market.getSlots(jobId);
        eq(slots.length, 12, "slots");
        eq(slots[0].account, cold(1), "the first");
        eq(slots[3].account, cold(2), "the fourth");
        eq(uint8(slots[11].state), uint8(SlotState.Vacant), "the last");
        Seat[] memory seats = registry.getSeats(jobId);
        eq(seats.length, 4, "seats");
        for (uint256 i = 0; i < 4; ++i) eq(seats[i].account, cold(101 + i), "a seat");
    }

    function test_UntilWhenAWorkerAnswers() public {
        eq(market.slotDutyEnd(jobId, 0, 0), type(uint64).max, "while it works");
        vm.prank(cold(1));
        market.exitSlot(jobId, 0);
        eq(market.slotDutyEnd(jobId, 0, 0), T0 + 5, "a notice and an evidence tail later");
    }

    function test_WhatIsUnbonding() public {
        vm.prank(cold(1));
        vault.requestUnbond(5);
        eq(vault.unbondCount(cold(1)), 1, "one request");
        (uint256 amount, uint64 maturesAt) = vault.getUnbond(cold(1), 0);
        eq(amount, 5, "amount");
        eq(maturesAt, T0 + 17, "matures at");
        (amount, maturesAt) = vault.getUnbond(cold(1), 1);
        eq(amount + maturesAt, 0, "no other");
    }

    function test_BothHoldTheSameToken() public view {
        eq(vault.token(), address(token), "stakes");
        eq(escrow.token(), address(token), "budgets");
        eq(token.decimals(), 18, "decimals");
    }

    function test_TheMarketNamesItsPeers() public view {
        eq(market.escrow(), address(escrow), "escrow");
        eq(market.court(), address(court), "court");
        eq(market.seatRegistry(), address(registry), "seats");
    }
}
