// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Terms} from "../libraries/JobTerms.sol";
import {LeaseId, RoundRecord} from "../libraries/RoundRecords.sol";
import {Market} from "../Market.sol";
import {StakeVault} from "../StakeVault.sol";
import {Fixture} from "./Fixture.sol";

contract SlotsTest is Fixture {
    function test_AClaimReservesStakeAndFixesPriceAndKey() public {
        setHotKey(WORKER, HOT_KEY, STAKE);
        wait(AUCTION / 4);
        vm.expectEmit();
        emit Market.SlotClaimed(jobId, WORKER, LeaseId(3, 1), HOT_KEY, 1500);
        vm.prank(HOT_KEY);
        market.claimSlot(jobId, 3, WORKER);
        setHotKey(WORKER, STRANGER, STAKE);
        wait(AUCTION);
        Market.Slot memory slot = getSlot(3);
        assertTrue(!slot.vacant, "taken");
        assertEq(slot.price, 1500, "the slot's price");
        assertEq(slot.newest.price, 1500, "the lease's price");
        assertEq(slot.newest.key, HOT_KEY, "key");
        assertStake(WORKER, BONDED, STAKE);
        assertEq(slot.newest.claimedAt, START + AUCTION / 4, "claimed at");
        assertEq(market.listHeldLeases(WORKER)[0].id.slot, 3, "listed for the worker");
    }

    function test_OnlyAVacantSlotOfTheJobCanBeClaimed() public {
        vm.expectPartialRevert(Market.UnknownSlot.selector);
        claim(WORKER, 4);
        claim(WORKER, 0);
        vm.expectPartialRevert(Market.SlotTaken.selector);
        claim(RIVAL, 0);
    }

    function test_AListOfAllowedWorkersKeepsOthersOut() public {
        Terms memory terms = defaultTerms();
        terms.allowedWorkers = new address[](2);
        terms.allowedWorkers[1] = WORKER;
        jobId = post(terms);
        vm.expectPartialRevert(Market.WorkerNotAllowed.selector);
        claim(RIVAL, 0);
        claim(WORKER, 0);
    }

    function test_ThePriceRisesLinearlyToTheHighest() public {
        assertEq(getSlot(0).price, OPENING_PRICE, "at the start");
        wait(AUCTION - 1);
        assertEq(getSlot(0).price, HIGHEST_PRICE - 2, "just before the end");
        wait(2);
        assertEq(getSlot(0).price, HIGHEST_PRICE, "after the end");
    }

    function test_WithoutAnAuctionThePriceIsTheHighest() public {
        Terms memory terms = defaultTerms();
        terms.auctionPeriod = 0;
        jobId = post(terms);
        assertEq(getSlot(0).price, HIGHEST_PRICE, "price");
    }

    function test_ThePriceRisesOnlyWhileTheSlotIsVacant() public {
        wait(100);
        LeaseId memory id = claim(WORKER, 0);
        wait(5000);
        leaveSlot(WORKER, id);
        id = claim(WORKER, 0);
        assertEq(id.lease, 2, "lease");
        assertEq(getSlot(0).price, 1200, "claiming again neither lowers nor raises the price");
        wait(5000);
        closeRound(dropRecord(id));
        wait(50);
        claim(RIVAL, 0);
        assertEq(getSlot(0).price, 1300, "the auction goes on after a drop");
    }

    function testFuzz_ThePriceNeverFalls(uint16 firstWait, uint16 secondWait, uint32 auctionPeriod) public {
        Terms memory terms = defaultTerms();
        terms.auctionPeriod = auctionPeriod % DURATION;
        jobId = post(terms);
        wait(firstWait);
        LeaseId memory id = claim(WORKER, 0);
        uint96 firstPrice = getSlot(0).price;
        wait(MIN_HOLD);
        leaveSlot(WORKER, id);
        wait(secondWait);
        uint96 secondPrice = getSlot(0).price;
        assertTrue(
            OPENING_PRICE <= firstPrice && firstPrice <= secondPrice && secondPrice <= HIGHEST_PRICE,
            "in order"
        );
    }

    function test_OnlyTheWorkerLeavesAndOnlyOnce() public {
        LeaseId memory id = claim(WORKER, 0);
        wait(MIN_HOLD);
        vm.expectPartialRevert(StakeVault.NotAuthorized.selector);
        leaveSlot(SUBMITTER, id);
        vm.expectEmit();
        emit Market.SlotLeft(jobId, WORKER, id);
        leaveSlot(WORKER, id);
        assertTrue(getSlot(0).vacant, "vacant");
        vm.expectPartialRevert(Market.LeaseHasEnded.selector);
        leaveSlot(WORKER, id);
    }

    function test_NobodyLeavesAnOpenJobInTheHoldPeriod() public {
        wait(MIN_HOLD);
        LeaseId memory id = claim(WORKER, 0);
        wait(MIN_HOLD - 1);
        vm.expectPartialRevert(Market.TooEarlyToLeave.selector);
        leaveSlot(WORKER, id);
        closeJob();
        leaveSlot(WORKER, id);
    }

    function test_StakeServesTheNextClaimAtOnce() public {
        unbond(WORKER, BONDED - 2 * STAKE);
        LeaseId memory id = claim(WORKER, 0);
        claim(WORKER, 1);
        vm.expectPartialRevert(StakeVault.NotEnoughFreeStake.selector);
        claim(WORKER, 2);
        wait(MIN_HOLD);
        leaveSlot(WORKER, id);
        assertStake(WORKER, 2 * STAKE, STAKE);
        assertEq(market.listHeldLeases(WORKER).length, 1, "held");
        claim(WORKER, 2);
        assertStake(WORKER, 2 * STAKE, 2 * STAKE);
    }

    function test_StakeIsFreeWhenEverybodyElseIsGone() public {
        claim(WORKER, 0);
        wait(DURATION + GRACE - 1);
        assertStake(WORKER, BONDED, STAKE);
        wait(1);
        assertStake(WORKER, BONDED, 0);
    }

    function test_AnAccountHoldsABoundedNumberOfSlots() public {
        vm.prank(WORKER);
        vault.deposit(10 * BONDED);
        for (uint16 i = 0; i < 64; ++i) {
            if (i % 4 == 0) jobId = post(defaultTerms());
            claim(WORKER, i % 4);
        }
        closeRound(dropRecord(LeaseId(0, 1)));
        claim(WORKER, 0);
        jobId = post(defaultTerms());
        vm.expectPartialRevert(Market.TooManySlots.selector);
        claim(WORKER, 0);
    }
}

contract DropsTest is Fixture {
    function test_ADropWithoutPayBurnsTheDepositOnceAndEndsOnlyThatLease() public {
        LeaseId memory id = claim(WORKER, 0);
        claim(WORKER, 1);
        RoundRecord memory record = dropRecord(id);
        bytes[] memory signatures = signRecord(record);
        vm.expectEmit();
        emit Market.WorkerDropped(jobId, WORKER, id, DEPOSIT);
        market.closeRound(record, signatures);
        closeRound(dropRecord(id));
        assertStake(WORKER, BONDED - DEPOSIT, STAKE);
        assertEq(vault.burnt(), DEPOSIT, "burnt");
        assertEq(vault.escrow(), BUDGET, "escrow");
        assertEq(claim(WORKER, 0).lease, 2, "the worker returns");
    }

    function test_APaidLeaseLosesOnlyItsSlot() public {
        LeaseId memory id = claim(WORKER, 0);
        closeRound(payRecord(id, 1));
        RoundRecord memory record = dropRecord(id);
        bytes[] memory signatures = signRecord(record);
        vm.expectEmit();
        emit Market.WorkerDropped(jobId, WORKER, id, 0);
        market.closeRound(record, signatures);
        assertTrue(getSlot(0).vacant && getSlot(0).newest.dropped && !getSlot(0).newest.burnt, "only dropped");
        assertStake(WORKER, BONDED, 0);
    }

    function test_ThePayOfTheDroppingRecordSavesTheDeposit() public {
        LeaseId memory id = claim(WORKER, 0);
        RoundRecord memory record = dropRecord(id);
        record.work = payRecord(id, 1).work;
        closeRound(record);
        assertStake(WORKER, BONDED, 0);
    }

    function test_PaySavesNoDepositOfAFaultyLease() public {
        LeaseId memory id = claim(WORKER, 0);
        closeRound(payRecord(id, 29));
        closeRound(payRecord(id, 1));
        closeRound(faultRecord(id));
        assertEq(getSlot(0).newest.earned, 30 * OPENING_PRICE, "earned");
        assertTrue(getSlot(0).newest.burnt, "burnt");
        assertStake(WORKER, BONDED - DEPOSIT, 0);
    }

    function test_OnlyTheMarkedLeaseOfARecordIsFaulty() public {
        LeaseId memory honest = claim(WORKER, 0);
        LeaseId memory cheat = claim(RIVAL, 1);
        closeRound(payRecord(honest, 1));
        closeRound(payRecord(cheat, 1));
        RoundRecord memory record = faultRecord(cheat);
        record.dropped = new LeaseId[](2);
        record.dropped[0] = honest;
        record.dropped[1] = cheat;
        closeRound(record);
        assertStake(WORKER, BONDED, 0);
        assertStake(RIVAL, BONDED - DEPOSIT, 0);
    }

    function test_ADropIsFinalButLeavesTheLeaseSlashable() public {
        LeaseId memory id = claim(WORKER, 0);
        closeRound(payRecord(id, 1));
        closeRound(dropRecord(id));
        closeRound(faultRecord(id));
        slash(id);
        assertStake(WORKER, BONDED - SLASH, 0);
    }
}
